/** A session with two model servers in a replication mode, and common test messages. */
import type { ClusteringMode } from "../../core/base/state.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import { FrameDecoder } from "../../core/wire/frame.ts";
import type { ReplicatedRequests } from "../../proxy/session/native/replicated_requests.ts";
import type { Settings } from "../proxy/routing/rules.ts";
import { messageOf } from "./conversation.ts";
import { concat, Fixture, type FixtureNode } from "./fixture.ts";

export const run = (sql: string, name = '""') => `P ${name} ${sql} | B "" ${name} | E ""`;
export const read = "SELECT n FROM t";
export const insert = (value: number) => `INSERT INTO t VALUES (${value})`;
export const cancelled = errorResponse({ severity: "ERROR", code: "57014", message: "canceling" });
export const clientClosed = { kind: "broken", reason: "the client closed the connection" } as const;

/** Two nodes, of which node 1 reads. The catalogs have been asked. */
export class Cluster {
  readonly fixture: Fixture;
  readonly main: FixtureNode;
  readonly other: FixtureNode;
  #told = 0;

  constructor(mode: ClusteringMode = "native_replication", settings: Settings = {}) {
    this.fixture = new Fixture({ nodes: 2, mode, settings });
    [this.main, this.other] = this.fixture.nodes as [FixtureNode, FixtureNode];
    this.respond(`Q BEGIN | Q ${read} | Q ${insert(0)} | Q ROLLBACK | Q ${insert(0)}`);
  }

  get requests(): ReplicatedRequests {
    return this.fixture.session.requests as ReplicatedRequests;
  }

  /** The rows that each node has got since. */
  get rows(): readonly number[] {
    return this.fixture.stores.map(({ rows }) => rows - 1);
  }

  get statuses(): string {
    return this.fixture.nodes.map(({ server }) => server.sql.status).join("");
  }

  send(line: string): void {
    this.fixture.send(concat(line.split(" | ").map(messageOf)));
  }

  /** The types of the messages that the client gets, with the status of each ReadyForQuery in lower case. */
  respond(line?: string): string {
    if (line !== undefined) this.send(line);
    this.fixture.settle();
    const { seen } = this.fixture;
    const frames = new FrameDecoder({ bodySizeMax: 1 << 20 }).push(seen.slice(this.#told));
    this.#told = seen.length;
    const letterOf = (raw: Uint8Array) =>
      String.fromCharCode(raw[0] === 0x5a ? (raw[5] ?? 0) + 0x20 : (raw[0] ?? 0));
    return [...frames].map(({ raw }) => letterOf(raw)).join("");
  }
}
