/**
 * Server for the watchdog's Unix socket, with one command per connection. A partial command does
 * not block other clients.
 */

import { chmodSync, rmSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import type { WatchdogResponse } from "../election/node.ts";
import {
  decodeIpcCommand,
  encodeIpcReply,
  type IpcCommand,
  type IpcKeys,
  type IpcReply,
  ipcFrameOf,
  ipcFramer,
} from "../protocol/ipc.ts";
import { toIpcReply } from "./responses.ts";

export type IpcServerOptions = {
  readonly path: string;
  readonly keys: () => IpcKeys;
  /**
   * Forwards a command. The callback is called at most once. Call the returned function when the
   * client disconnects.
   */
  readonly request: (command: IpcCommand, answer: (answer: WatchdogResponse) => void) => () => void;
};

const COMMAND_TIMEOUT_MS = 10_000;
/** Includes subscribers waiting for notifications, which are never sent. */
const CONNECTIONS_MAX = 128;

export class IpcServer {
  readonly #options: IpcServerOptions;
  readonly #sockets = new Set<Socket>();
  #server: Server | undefined;

  constructor(options: IpcServerOptions) {
    this.#options = options;
  }

  /** Listens, and replaces the socket file of an earlier process. Rejects with the system's error. */
  async listen(): Promise<void> {
    const { path } = this.#options;
    rmSync(path, { force: true });
    const server = createServer((socket) => this.#accept(socket));
    this.#server = server;
    const listening = new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.once("listening", resolve);
    });
    // Only the owner may connect. Set the umask, since the file is created before `listen` returns.
    const umask = process.umask(0o077);
    server.listen({ path, backlog: 32 });
    process.umask(umask);
    await listening;
    chmodSync(path, 0o700);
    server.on("error", () => {}); // a failed accept concerns only one connection
  }

  close(): void {
    this.#server?.close();
    for (const socket of this.#sockets) socket.destroy();
    rmSync(this.#options.path, { force: true });
  }

  #accept(socket: Socket): void {
    if (this.#sockets.size >= CONNECTIONS_MAX) {
      socket.on("error", () => {});
      socket.destroy();
      return;
    }
    this.#sockets.add(socket);
    let cancel: (() => void) | undefined;
    const timeout = setTimeout(() => socket.destroy(), COMMAND_TIMEOUT_MS);
    socket.on("error", () => {}); // "close" follows
    socket.once("close", () => {
      clearTimeout(timeout);
      this.#sockets.delete(socket);
      cancel?.();
    });
    const framer = ipcFramer();
    let hasCommand = false;
    socket.on("data", (chunk: Buffer) => {
      if (hasCommand) return; // one command for each connection
      let rawFrame: Uint8Array | undefined;
      try {
        framer.push(new Uint8Array(chunk));
        rawFrame = framer.next();
      } catch {
        socket.destroy(); // the message is longer than any command
        return;
      }
      if (rawFrame === undefined) return;
      hasCommand = true;
      clearTimeout(timeout);
      cancel = this.#execute(socket, rawFrame);
    });
  }

  #execute(socket: Socket, rawFrame: Uint8Array): (() => void) | undefined {
    const { keys, request } = this.#options;
    const command = decodeIpcCommand(ipcFrameOf(rawFrame), keys());
    if (command.kind === "refused") {
      reply(socket, command.reply);
      return undefined;
    }
    return request(command, (answer) => {
      const replied = toIpcReply(answer);
      if (replied !== undefined) reply(socket, replied);
    });
  }
}

/** How long the client has to read the response and close. */
const LINGER_MS = 5000;

function reply(socket: Socket, answer: IpcReply): void {
  const bytes = encodeIpcReply(answer);
  const timeout = setTimeout(() => socket.destroy(), LINGER_MS);
  socket.once("close", () => clearTimeout(timeout));
  if (bytes === undefined) socket.end();
  else socket.end(bytes);
}
