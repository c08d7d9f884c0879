/**
 * The server connection that a pool's idle listeners share. It is taken over from the first
 * listener, so it needs no login and counts toward all connection limits.
 */

import { withTimeoutOr } from "../../../../core/base/timer.ts";
import { decodeBackend } from "../../../../core/wire/backend.ts";
import { backendBodySizeMax, type Frame, FrameDecoder } from "../../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { refused } from "../../../server/backend_login.ts";
import { reasonOf } from "../../../server/connection.ts";
import { type SessionSettings, settingsOf } from "../../../server/session_settings.ts";
import type { ConnHandler } from "../../../transport/conn.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import { Backpressure, BLOCKING_TIMEOUT_MS } from "./backpressure.ts";
import {
  listenSql,
  MARKER_CHANNEL,
  markerStatements,
  NotificationsLost,
  type SplitMessages,
  splitAtMarker,
  unlistenSql,
} from "./notifications.ts";

/** What shared LISTEN connections need from their pool. */
export interface ListenPool {
  clock(): number;
  assignToListeners(server: ServerConnection, settings: SessionSettings): void;
  has(server: ServerConnection): boolean;
  release(server: ServerConnection): void;
  drop(server: ServerConnection): void;
}

export interface Subscriber {
  /** Whether it has undelivered notifications. */
  readonly hasBacklog: boolean;
  onNotification(frame: Uint8Array): void;
  onLost(error: NotificationsLost): void;
}

type Subscription = {
  readonly subscriber: Subscriber;
  readonly channels: readonly string[];
  /** False while the client's own connection delivers its notifications. */
  isActive: boolean;
};

const RESPONSE_TIMEOUT_MS = 10_000;
const IDLE_SESSION_TIMEOUT_SINCE = 14;

export class ListenConnection implements ConnHandler {
  readonly pool: ListenPool;
  readonly server: ServerConnection;
  readonly encoding: string;
  readonly backpressure: Backpressure<Subscriber>;
  readonly #onClosed: () => void;
  readonly #subscriptions = new Map<Subscriber, Subscription>();
  readonly #byChannel = new Map<string, Set<Subscription>>();
  /** Callbacks of the handovers in progress, by marker. */
  readonly #markers = new Map<string, () => void>();
  readonly #decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
  /** Serializes internal queries. Never rejects. */
  #lastQuery: Promise<void>;
  /** Completes the running query. */
  #onReady: (() => void) | undefined;
  /** When data last arrived, or reading was last seen paused. */
  #activeAt: number;
  #isClosed = false;

  /** `server` must be buffering its asynchronous messages: see `Backend.unsolicited`. */
  constructor(pool: ListenPool, server: ServerConnection, encoding: string, onClosed: () => void) {
    this.pool = pool;
    this.server = server;
    this.encoding = encoding;
    this.#onClosed = onClosed;
    this.backpressure = new Backpressure(server.backend.conn);
    this.#activeAt = pool.clock();
    const values = new Map([
      ["application_name", "pgpool listener"],
      ["client_encoding", encoding],
      ["statement_timeout", "0"],
    ]);
    if (server.backend.major >= IDLE_SESSION_TIMEOUT_SINCE) values.set("idle_session_timeout", "0");
    const settings = settingsOf(values);
    pool.assignToListeners(server, settings);
    this.#lastQuery = this.#start(settings).catch((error) => this.fail(reasonOf(error)));
  }

  async #start(settings: SessionSettings): Promise<void> {
    const { backend } = this.server;
    await this.server.state.applySettings(settings);
    await this.server.state.run([listenSql(MARKER_CHANNEL)]);
    if (backend.closed) throw new Error("connection closed");
    const { unsolicited = [] } = backend;
    backend.unsolicited = undefined;
    backend.conn.handler = this;
    for (const chunk of unsolicited) this.onData(chunk);
  }

  // ---------------------------------------------------------------- subscriptions

  subscribe(subscriber: Subscriber, channels: readonly string[], isActive: boolean): Subscription {
    const subscription = { subscriber, channels, isActive };
    this.#subscriptions.set(subscriber, subscription);
    this.#run(channels.filter((channel) => !this.#byChannel.has(channel)).map(listenSql));
    for (const channel of channels)
      this.#byChannel.set(channel, (this.#byChannel.get(channel) ?? new Set()).add(subscription));
    return subscription;
  }

  unsubscribe(subscriber: Subscriber): void {
    const subscription = this.#subscriptions.get(subscriber);
    if (subscription === undefined) return;
    this.#subscriptions.delete(subscriber);
    this.backpressure.onDrain(subscriber);
    const { channels } = subscription;
    for (const channel of channels) this.#byChannel.get(channel)?.delete(subscription);
    const unused = channels.filter((channel) => this.#byChannel.get(channel)?.size === 0);
    for (const channel of unused) this.#byChannel.delete(channel);
    if (this.#subscriptions.size > 0) this.#run(unused.map(unlistenSql));
    else void this.#release();
  }

  /** Moves channels here. Returns the notifications that precede those from this connection. */
  async moveFrom(
    source: ServerConnection,
    subscriber: Subscriber,
    channels: readonly string[],
  ): Promise<readonly Uint8Array[]> {
    const subscription = this.subscribe(subscriber, channels, false);
    return (await this.#handover(source, subscription, "in")).before;
  }

  /** Moves channels back. Returns the messages that follow those from this connection. */
  async moveTo(target: ServerConnection, subscriber: Subscriber): Promise<readonly Uint8Array[]> {
    const subscription = this.#subscriptions.get(subscriber);
    if (subscription === undefined) throw new Error("the subscription has ended");
    const { after } = await this.#handover(target, subscription, "out");
    this.unsubscribe(subscriber);
    return after;
  }

  async #handover(
    other: ServerConnection,
    subscription: Subscription,
    direction: "in" | "out",
  ): Promise<SplitMessages> {
    const isIncoming = direction === "in";
    const marker = crypto.randomUUID();
    const arrival = Promise.withResolvers<true>();
    this.#markers.set(marker, () => {
      subscription.isActive = isIncoming;
      arrival.resolve(true);
    });
    other.backend.unsolicited ??= [];
    const { unsolicited } = other.backend;
    try {
      // The marker is registered first, since backpressure can block this query too.
      await this.#lastQuery;
      await other.state.run(markerStatements(marker, isIncoming ? [] : subscription.channels));
      await other.state.run([isIncoming ? "UNLISTEN *" : unlistenSql(MARKER_CHANNEL)]);
      if (!this.#isClosed) await this.#awaitResponse(arrival.promise);
      if (this.#isClosed) throw new Error("the shared LISTEN connection is closed");
      return splitAtMarker(unsolicited.splice(0), marker);
    } finally {
      this.#markers.delete(marker);
    }
  }

  // ---------------------------------------------------------------- the server

  /** Called once a second. */
  tick(checkIntervalMs: number, checkQuery: string): void {
    const now = this.pool.clock();
    if (this.backpressure.isPaused) {
      this.#activeAt = now;
      this.#disconnectBlockers(now);
    } else if (checkIntervalMs > 0 && now - this.#activeAt >= checkIntervalMs) {
      // A silently dropped connection would look like a quiet channel.
      if (this.#onReady === undefined) this.#run([checkQuery]);
    }
  }

  #disconnectBlockers(now: number): void {
    // A handover holds one of the pool's connections until its marker arrives.
    const areOthersWaiting =
      this.#markers.size > 0 || this.#subscriptions.keys().some(({ hasBacklog }) => !hasBacklog);
    const detail = `Its full notification queue blocked other clients for ${BLOCKING_TIMEOUT_MS / 1000} s.`;
    for (const subscriber of this.backpressure.tick(now, areOthersWaiting))
      subscriber.onLost(new NotificationsLost(detail));
  }

  #run(statements: readonly string[]): void {
    if (statements.length === 0) return;
    this.#lastQuery = this.#lastQuery.then(async () => {
      if (!this.#isClosed) await this.#query(statements.join("; "));
    });
  }

  /** `ServerConnection.run` would buffer the whole burst that precedes the response. */
  async #query(sql: string): Promise<void> {
    const ready = Promise.withResolvers<true>();
    this.#onReady = () => ready.resolve(true);
    this.server.backend.conn.send(encodeFrontend({ kind: "Query", sql }));
    await this.#awaitResponse(ready.promise);
    this.#onReady = undefined;
  }

  /** Only silence times out, since a response may follow a long burst. `fail` ends the wait. */
  async #awaitResponse(response: Promise<true>): Promise<void> {
    while (!(await withTimeoutOr<boolean>(response, RESPONSE_TIMEOUT_MS, false))) {
      if (this.pool.clock() - this.#activeAt >= RESPONSE_TIMEOUT_MS)
        this.fail(`no response within ${RESPONSE_TIMEOUT_MS} ms`);
    }
  }

  onData(chunk: Uint8Array): void {
    this.#activeAt = this.pool.clock();
    try {
      for (const frame of this.#decoder.push(new Uint8Array(chunk))) this.#onMessage(frame);
    } catch (error) {
      this.#onConnectionLost(reasonOf(error));
    }
  }

  #onMessage(frame: Frame): void {
    const message = decodeBackend(frame);
    if (message.kind === "ErrorResponse") throw refused(frame, "server error");
    if (message.kind === "ReadyForQuery") this.#onReady?.();
    if (message.kind === "ParameterStatus") this.server.backend.recordParameter(frame.raw);
    if (message.kind !== "NotificationResponse") return;
    if (message.channel === MARKER_CHANNEL) this.#markers.get(message.payload)?.();
    const copy = frame.raw.slice(); // a queued view would retain the whole chunk
    for (const { subscriber, isActive } of this.#byChannel.get(message.channel) ?? [])
      if (isActive) subscriber.onNotification(copy);
  }

  onDrain(): void {}

  onClose(error: Error | undefined): void {
    this.server.backend.markClosed();
    this.#onConnectionLost(error?.message ?? "connection closed");
  }

  #onConnectionLost(reason: string): void {
    this.fail(reason);
    this.server.onIdleLost?.(); // the control plane checks whether the server is down
  }

  // ---------------------------------------------------------------- closing

  /** Closes the connection and disconnects its listeners. */
  fail(reason: string): void {
    const subscribers = [...this.#subscriptions.keys()];
    this.#close();
    this.#onReady?.();
    this.pool.drop(this.server);
    const detail = `The shared LISTEN connection to DB node ${this.server.backend.node} was lost: ${reason}.`;
    for (const subscriber of subscribers) subscriber.onLost(new NotificationsLost(detail));
  }

  #close(): void {
    this.#isClosed = true;
    for (const subscriber of this.#subscriptions.keys()) this.backpressure.onDrain(subscriber);
    this.#subscriptions.clear();
    this.#byChannel.clear();
    for (const wake of this.#markers.values()) wake();
    this.#onClosed();
  }

  /** Also removes the first listener's custom settings and prepared statements. */
  async #release(): Promise<void> {
    const { pool, server } = this;
    this.#close();
    await this.#lastQuery;
    if (pool.has(server)) await this.#query("UNLISTEN *");
    if (!pool.has(server)) return; // dropped by `fail`
    server.backend.unsolicited = this.#decoder.buffered > 0 ? [this.#decoder.rest()] : [];
    try {
      await server.state.resetSettings();
      await server.state.deallocateAll();
    } catch {
      server.markOutdated();
    }
    server.backend.unsolicited = undefined;
    pool.release(server);
  }
}
