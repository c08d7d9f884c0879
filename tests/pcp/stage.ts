/** A PCP server without sockets. Tests send it messages and read its responses. */

import type { AdminView } from "../../core/admin/view.ts";
import type { Log, LogFields, LogSeverity } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import { pcpResponse } from "../../core/pcp/auth.ts";
import { frameOf, type PcpFrame, replyCutter } from "../../core/pcp/frame.ts";
import { decodeReport, type PcpReport } from "../../core/pcp/reply.ts";
import { encodeRequest, type PcpRequest } from "../../core/pcp/request.ts";
import { encodeText } from "../../core/wire/text.ts";
import { PcpServer } from "../../pcp/server.ts";
import type { PcpConn, PcpConnHandler, PcpServices } from "../../pcp/services.ts";
import type { PcpWorld } from "../../pcp/session.ts";
import { cluster, view } from "../core/admin/views.ts";
import { login } from "../core/pcp/vectors.ts";

const deaf: PcpConnHandler = { onData() {}, onDrain() {}, onClose() {} };

/** The peer's end of a connection. */
export class Peer implements PcpConn {
  readonly peer = { kind: "unix" } as const;
  handler: PcpConnHandler = deaf;
  readonly #cutter = replyCutter();
  paused = false;
  ended = false;
  destroyed = false;
  /** While false, no message leaves. */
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

  /** Returns everything that has come since the last call. */
  received(): PcpFrame[] {
    const frames: PcpFrame[] = [];
    for (let piece = this.#cutter.next(); piece !== undefined; piece = this.#cutter.next()) {
      frames.push(frameOf(piece));
    }
    return frames;
  }

  /** Returns the types of the received messages, and the texts of errors. */
  heard(): string[] {
    return this.received().map((frame) => {
      if (frame.letter !== "E" && frame.letter !== "N") return frame.letter;
      return `${frame.letter} ${spoken(decodeReport(frame))}`;
    });
  }

  async say(...requests: readonly PcpRequest[]): Promise<void> {
    await this.sendBytes(Buffer.concat(requests.map(encodeRequest)));
  }

  async sendBytes(bytes: Uint8Array): Promise<void> {
    this.handler.onData(bytes);
    await settled();
  }

  async logIn(user: string = login.user, hash: string = login.hash): Promise<void> {
    await this.say({ kind: "salt" });
    const salt = this.received().at(-1)?.body ?? new Uint8Array(4);
    const response = pcpResponse(hash, user, salt);
    await this.say({ kind: "authenticate", user, response });
  }
}

const spoken = ({ severity, message, detail }: PcpReport): string =>
  [severity, message, ...(detail === undefined ? [] : [detail])].join(" | ");

/** Waits until all effects have happened, which need neither timers nor sockets. */
export async function settled(): Promise<void> {
  for (let turn = 0; turn < 50; turn++) await Promise.resolve();
}

export type Deed = readonly [name: string, ...args: readonly unknown[]];

/** A server that records its commands. */
export class Stage {
  readonly deeds: Deed[] = [];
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
      readonly world?: Partial<PcpWorld>;
    } = {},
  ) {
    const config = { ...view.config, ...changes.config };
    const note =
      (name: string) =>
      async (...args: readonly unknown[]): Promise<void> => {
        this.deeds.push([name, ...args]);
      };
    this.services = {
      refresh: async () => {},
      view: () => ({ ...view, cluster, ...changes.view, config }),
      changes: () => ({ lostNodes: 0, primaries: 0 }),
      events: () => [],
      probe: async () => ({ pgStatus: "up", serverRole: "standby" }),
      busyWith: () => undefined,
      attachNode: note("attach"),
      detachNode: note("detach"),
      promoteNode: note("promote"),
      recoverNode: note("recover"),
      onDatabase: note("database"),
      killClient: async (pid) => void this.deeds.push(["kill client", pid]),
      consoleFacts: async () => ({ now: 0, memory: [], hosts: [] }),
      stop: (mode, scope) => void this.deeds.push(["stop", mode, scope]),
      reload: note("reload"),
      rotateLog: note("rotate"),
      invalidateCache: note("invalidate"),
      watchdogInfo: async (id) => JSON.stringify({ id }),
      ...changes.services,
    };
    const world: PcpWorld = {
      services: this.services,
      passwords: async () => encodeText(`${login.user}:${login.hash}\n`),
      pause: async () => void this.pauses++,
      salt: () => login.salt,
      after: (delayMs, callback) => {
        const timer = { delayMs, callback };
        this.timers.add(timer);
        return () => this.timers.delete(timer);
      },
      loginLimitMs: () => 60_000,
      ...changes.world,
    };
    this.server = new PcpServer(world, { log: this.#log(), logsSessions: () => true });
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
