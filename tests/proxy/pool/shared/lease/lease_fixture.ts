/** A client's leases with a mock session, on a primary and a standby with one connection each. */

import type { PgpoolError } from "../../../../../core/base/errors.ts";
import { type NodeId, nodeId } from "../../../../../core/base/state.ts";
import { PoolState } from "../../../../../proxy/isolation/pool_state.ts";
import { OpenFailures } from "../../../../../proxy/pool/shared/connections/open_failures.ts";
import { Pins } from "../../../../../proxy/pool/shared/connections/pins.ts";
import type { ServerConnection } from "../../../../../proxy/pool/shared/connections/server_connection.ts";
import { ClientLeases } from "../../../../../proxy/pool/shared/lease/client_leases.ts";
import { NodeLink, nullSink } from "../../../../../proxy/protocol/pending_response.ts";
import { noSettings } from "../../../../../proxy/server/session_settings.ts";
import { parser } from "../../../../golden/fixture.ts";
import { noCode } from "../../../isolation/code/no_code.ts";
import { emptyLoginResponse, ScriptedServer } from "../../../isolation/scripted_server.ts";

export const [primary, standby] = [nodeId(0), nodeId(1)];

type Options = {
  readonly script?: (node: NodeId, sql: string) => object | Promise<object>;
  readonly poolOf?: (node: NodeId) => object;
};

export class LeaseFixture {
  readonly servers: readonly ScriptedServer[];
  readonly leases: ClientLeases;
  readonly links = [new NodeLink(primary, nullSink), new NodeLink(standby, nullSink)];
  readonly cleanups: Promise<void>[] = [];
  /** For each release, whether the connection was reusable. */
  readonly releases: boolean[] = [];
  /** The events visible to the client. */
  readonly events: string[] = [];
  resumeCount = 0;
  readonly session = {
    busy: false,
    inTransaction: false,
    primaryLink: this.links[0],
    router: {
      session: {},
      rules: {},
      onSettingsReplayable() {},
      onSettingsPinned() {},
      invalidateTempTables() {},
    },
    requests: {},
    currentLinks: () => this.links,
    linkTo: (node: NodeId) => this.links[node],
    lacks: () => false,
    run: (work: () => void) => work(),
    guardAsync: (work: Promise<void>) => this.cleanups.push(work),
    connectionAcquired: () => false,
    released: () => false,
    nodesChanged: () => this.resumeCount++,
    nodeLost: () => this.resumeCount++,
    onInternalQuery() {},
  };

  constructor({ script, poolOf }: Options = {}) {
    this.servers = this.links.map(
      ({ id }) => new ScriptedServer(id, (sql) => script?.(id, sql) ?? {}),
    );
    const pools = this.servers.map(({ connection }) => ({
      tryAcquire: () => connection,
      release: ({ isOutdated }: ServerConnection) => this.releases.push(!isOutdated),
      connections: { pins: new Pins() },
      closer: { drop() {} },
      waiters: { count: 0 },
      openFailures: new OpenFailures(),
      stalls: { isActive: false },
    }));
    const host = {
      monitors: {},
      input: { awaitsMove: false },
      session: this.session,
      activeSession: this.session,
      log: { write() {} },
      failed: () => this.events.push("statement failed"),
      terminate: ({ severity, sqlstate }: PgpoolError) =>
        this.events.push(`${severity} ${sqlstate}`),
    };
    const deps = {
      engine: {
        parser,
        steadyClock: () => 0,
        process: { isClosing: false },
        config: { custom_setting_list: [] },
      },
      user: "u",
      isolation: { record() {} },
    };
    const access = {
      mode: "transaction",
      pools: {
        pool: poolOf ?? ((node: NodeId) => pools[node]),
        state: new PoolState(deps as never, noCode()),
      },
      login: {
        settings: noSettings,
        reported: this.servers[0]?.connection.state.reported,
        loginResponse: emptyLoginResponse(),
      },
    };
    this.leases = new ClientLeases(access as never, host as never);
  }

  /** Acquires a connection for a statement. Without `sql`, for a function call by OID. */
  run(node: NodeId, sql?: string) {
    const { leases } = this;
    const lease = leases.leaseOf(node) ?? leases.open(node).lease;
    lease.acquire();
    if (sql === undefined) leases.state.ranUnknown(node);
    else leases.state.recordStatement(node, "", sql, parser.analysis(sql));
    return lease;
  }

  async settle(): Promise<void> {
    await Promise.all(this.cleanups);
    await this.leases.state.pendingInspection;
  }
}
