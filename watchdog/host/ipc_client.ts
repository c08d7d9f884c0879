/** Client for the watchdog's Unix socket: one command and one response per connection. */

import { connect } from "node:net";
import { clampDelay } from "../../core/base/timer.ts";
import { type IpcFrame, ipcFrameOf, ipcFramer } from "../protocol/ipc.ts";

/** Same as in Pgpool-II's tools. */
const IPC_TIMEOUT_MS = 8000;

export type IpcResult =
  | { readonly kind: "frame"; readonly frame: IpcFrame }
  /** Closed without a response, which is normal for a node status report. */
  | { readonly kind: "silence" }
  /** No watchdog listens, or the reply is invalid. */
  | { readonly kind: "unreachable"; readonly reason: string };

/** Sends the command in one write, because Pgpool-II's watchdog blocks on a partial command. */
export function sendIpcRequest(
  path: string,
  request: Uint8Array,
  timeoutMs: number = IPC_TIMEOUT_MS,
): Promise<IpcResult> {
  return new Promise((resolve) => {
    const framer = ipcFramer();
    const socket = connect(path);
    let hasData = false;
    const timer = setTimeout(() => {
      finish({ kind: "unreachable", reason: `no response within ${timeoutMs / 1000} s` });
    }, clampDelay(timeoutMs));
    const finish = (result: IpcResult) => {
      clearTimeout(timer);
      socket.destroy();
      resolve(result);
    };
    socket.on("connect", () => socket.write(request));
    socket.on("data", (chunk: Buffer) => {
      hasData = true;
      try {
        framer.push(chunk);
        const rawFrame = framer.next();
        if (rawFrame !== undefined) finish({ kind: "frame", frame: ipcFrameOf(rawFrame) });
      } catch (error) {
        finish({ kind: "unreachable", reason: reasonOf(error) });
      }
    });
    socket.on("error", (error) => finish({ kind: "unreachable", reason: reasonOf(error) }));
    socket.on("close", () => {
      const truncated = { kind: "unreachable", reason: "the response is truncated" } as const;
      finish(hasData ? truncated : { kind: "silence" });
    });
  });
}

const reasonOf = (error: unknown): string =>
  error instanceof Error ? error.message : String(error);
