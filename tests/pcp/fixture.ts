/** A PCP server without sockets. Tests send it messages and read its responses. */

import type { Log, LogFields, LogSeverity } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import { pcpResponse } from "../../core/pcp/auth.ts";
import { frameOf, type PcpFrame, replySplitter } from "../../core/pcp/frame.ts";
import { decodeReport, type PcpReport } from "../../core/pcp/reply.ts";
import { encodeRequest, type PcpRequest } from "../../core/pcp/request.ts";
import type { AdminView } from "../../core/reports/view/view.ts";
import { encodeText } from "../../core/wire/text.ts";
import { PcpServer } from "../../pcp/server.ts";
import type { PcpConn, PcpConnHandler, PcpServices } from "../../pcp/services.ts";
import type { PcpDeps } from "../../pcp/session.ts";
import { login } from "../core/pcp/vectors.ts";
import { cluster, view } from "../core/reports/views.ts";

const deaf: PcpConnHandler = { onData() {}, onDrain() {}, onClose() {} };

/** The peer's end of a connection. */
export class Peer implements PcpConn {
  readonly peer = { kind: "unix" } as const;
  handler: PcpConnHandler = deaf;
  readonly #cutter = replySplitter();
  paused = false;
  ended = false;
  destroyed = false;
  /** While false, no message is sent. */
  reads = true;
  sends = 0;

  send(bytes: Uint8Array): boolean {
    this.sends++;
    this.#cutter.push(bytes.slice());
    return this.reads;
  }
  pause(): void {
    this.paused = true;
  }
  resume(): void {
    this.paused = false;
  }
  end(): void {
    this.ended = true;
  }
  destroy(): void {
    this.destroyed = true;
    this.handler.onClose();
  }

  /** Returns everything received since the last call. */
  received(): PcpFrame[] {
    const frames: PcpFrame[] = [];
    for (let piece = this.#cutter.next(); piece !== undefined; piece = this.#cutter.next()) {
      frames.push(frameOf(piece));
    }
    return frames;
  }

  /** Returns the types of the received messages, and the error messages. */
  responses(): string[] {
    return this.received().map((frame) => {
      if (frame.typeCode !== "E" && frame.typeCode !== "N") return frame.typeCode;
      return `${frame.typeCode} ${spoken(decodeReport(frame))}`;
    });
  }

  async sendRequest(...requests: readonly PcpRequest[]): Promise<void> {
    await this.sendBytes(Buffer.concat(requests.map(encodeRequest)));
  }

  async sendBytes(bytes: Uint8Array): Promise<void> {
    this.handler.onData(bytes);
    await settled();
  }

  async logIn(user: string = login.user, hash: string = login.hash): Promise<void> {
    await this.sendRequest({ kind: "salt" });
    const salt = this.received().at(-1)?.body ?? new Uint8Array(4);
    const response = pcpResponse(hash, user, salt);
    await this.sendRequest({ kind: "authenticate", user, response });
  }
}

const spoken = ({ severity, message, detail }: PcpReport): string =>
  [severity, message, ...(detail === undefined ? [] : [detail])].join(" | ");

/** Waits for all pending work that needs no timers or sockets. */
export async function settled(): Promise<void> {
  for (let turn = 0; turn < 50; turn++) await Promise.resolve();
}

export type ServiceCall = readonly [name: string, ...args: readonly unknown[]];

/** A server that records its commands. */
export class Fixture {
  readonly calls: ServiceCall[] = [];
  readonly logged: string[] = [];
  readonly timers = new Set<{ readonly delayMs: number; readonly callback: () => void }>();
  /** The number of delays after wrong passwords. */
  pauses = 0;
  readonly services: PcpServices;
  readonly server: PcpServer;

  constructor(
    changes: {
      readonly services?: Partial<PcpServices>;
      readonly view?: Partial<AdminView>;
      readonly config?: Partial<Config>;
      readonly deps?: Partial<PcpDeps>;
    } = {},
  ) {
    const config = { ...view.config, ...changes.config };
    const note =
      (name: string) =>
      async (...args: readonly unknown[]): Promise<void> => {
        this.calls.push([name, ...args]);
      };
    this.services = {
      refresh: async () => {},
      statements: async () => [],
      resetStatements: async () => void this.calls.push(["reset statements"]),
      blocks: {
        all: [],
        block: async (request) => void this.calls.push(["block", request]),
        unblock: async (queryId) => void this.calls.push(["unblock", queryId]),
      },
      view: () => ({ ...view, cluster, ...changes.view, config }),
      activity: () => [],
      changes: () => ({ lostNodes: 0, primaries: 0 }),
      events: () => [],
      recovery: () => undefined,
      isDetachedByOperator: ({ isRetired }) => isRetired === true,
      probe: async () => ({ pgStatus: "up", serverRole: "standby" }),
      busyReason: () => undefined,
      attachNode: (...args) => note("attach")(...args).then(() => []),
      detachNode: (...args) => note("detach")(...args).then(() => []),
      promoteNode: async (...args) => {
        this.calls.push(["promote", ...args]);
        return [];
      },
      recoverNode: note("recover"),
      onDatabase: note("database"),
      onPeers: note("peers"),
      checkMove: note("check move"),
      killClient: async (pid) => void this.calls.push(["kill client", pid]),
      checkLocks: async () => {},
      consoleInfo: async () => ({ now: 0, memory: [], hosts: [] }),
      stopPeers: note("stop peers"),
      stop: (mode) => void this.calls.push(["stop", mode]),
      reload: note("reload"),
      rotateLog: note("rotate"),
      invalidateCache: note("invalidate"),
      watchdogInfo: async (id) => JSON.stringify({ id }),
      ...changes.services,
    };
    const deps: PcpDeps = {
      services: this.services,
      passwords: async () => encodeText(`${login.user}:${login.hash}\n`),
      authFailureDelay: async () => void this.pauses++,
      salt: () => login.salt,
      setTimer: (delayMs, callback) => {
        const timer = { delayMs, callback };
        this.timers.add(timer);
        return () => this.timers.delete(timer);
      },
      loginTimeoutMs: () => 60_000,
      ...changes.deps,
    };
    this.server = new PcpServer(deps, { log: this.#log(), logsSessions: () => true });
  }

  connect(): Peer {
    const peer = new Peer();
    this.server.accept(peer);
    return peer;
  }

  async logIn(): Promise<Peer> {
    const peer = this.connect();
    await peer.logIn();
    peer.received();
    return peer;
  }

  #log(): Log {
    const log: Log = {
      enabled: () => true,
      write: (severity: LogSeverity, message: string, fields?: LogFields) => {
        const detail = fields?.detail === undefined ? "" : ` | ${fields.detail}`;
        this.logged.push(`${severity} ${message}${detail}`);
      },
      as: () => log,
    };
    return log;
  }
}
