import { beforeAll, expect, test } from "bun:test";
import type { RouteReason } from "../../../../../core/reports/view/route_reasons.ts";
import { StatementParser } from "../../../../../proxy/parser/parser.ts";
import type { NodeLink } from "../../../../../proxy/protocol/pending_response.ts";
import { targetInBlock } from "../../../../../proxy/session/forwarding/route/block_target.ts";
import type { RequestShape } from "../../../../../proxy/session/forwarding/route/request_shape.ts";
import { BlockLog } from "../../../../../proxy/transaction/block_log.ts";
import { ClientTransaction } from "../../../../../proxy/transaction/client_transaction.ts";

let parser: StatementParser;
beforeAll(async () => {
  parser = await StatementParser.load();
});

// Links are only compared by identity.
const links = { primary: {} as NodeLink, standby: {} as NodeLink };
type Server = keyof typeof links;

type Options = {
  /** The server that has the block. */
  readonly on?: Server;
  readonly shape?: RequestShape;
  readonly reason?: RouteReason;
  readonly size?: number;
  readonly isolation?: ClientTransaction["isolation"];
  readonly isReadOnly?: true;
  readonly isLazy?: true;
  readonly isPoolFull?: true;
  readonly dependsOnBlock?: true;
  readonly hasLocks?: true;
  readonly balancesAfterWrite?: true;
};
type Row = readonly [sql: string, routedTo: Server, options: Options, expected: string];

function targetOf(isMovable: boolean, sql: string, routedTo: Server, options: Options): string {
  const { on, shape = "whole", reason = "load_balanced", size = 100 } = options;
  const text = (sql: string) => ({ sql, analysis: parser.analysis(sql) });
  const transaction = new ClientTransaction();
  transaction.isolation = options.isolation ?? "read_committed";
  transaction.readOnlyTransaction = options.isReadOnly === true;
  transaction.mayBlockMigration = options.hasLocks === true;
  Object.assign(transaction, { block: { isMovable, isLazy: options.isLazy === true } });
  const target = targetInBlock(
    { ...text(sql), link: links[routedTo], reason, shape, size },
    {
      transaction,
      primaryLink: links.primary,
      link: on && links[on],
      log: isMovable ? new BlockLog(text("BEGIN")) : undefined,
      wouldWait: () => options.isPoolFull === true,
      isStandby: (link) => link === links.standby,
      defersChoice: false,
      balancesAfterWrite: options.balancesAfterWrite === true,
      isMovableRead: () => options.dependsOnBlock !== true,
    },
  );
  return `${target.use} on ${target.link === links.primary ? "primary" : "standby"}`;
}

const read = "SELECT * FROM t";
const write = "DELETE FROM t";
const setLocal = "SET LOCAL work_mem = 64";

test.each<Row>([
  ["COMMIT", "primary", { on: "standby" }, "none on standby"],
  ["DEALLOCATE p", "primary", { on: "standby" }, "none on standby"],
  ["COMMIT AND CHAIN", "primary", { on: "standby" }, "fix on primary"],
  [write, "primary", { on: "standby", reason: "failed_transaction" }, "none on standby"],
  [write, "primary", { on: "standby" }, "fix on primary"],
  ["SAVEPOINT a", "standby", {}, "log on standby"],
  [setLocal, "standby", {}, "log on standby"],
  [setLocal, "standby", { size: 1 << 20 }, "fix on primary"],
  [setLocal, "standby", { shape: "portal" }, "fix on primary"],
  [read, "standby", {}, "read on standby"],
  [read, "standby", { shape: "portal" }, "fix on primary"],
  [read, "standby", { shape: "portal", isReadOnly: true }, "fix on primary"],
  [read, "standby", { isolation: "repeatable_read" }, "fix on primary"],
  [read, "standby", { isolation: "repeatable_read", isReadOnly: true }, "fix on primary"],
  [read, "standby", { shape: "portal", isReadOnly: true, on: "standby" }, "fix on primary"],
  [read, "standby", { shape: "portal", reason: "failed_transaction" }, "none on standby"],
  ["SELECT set_config('a.b', n, true) FROM t", "standby", { isReadOnly: true }, "fix on primary"],
  [read, "standby", { isLazy: true }, "alone on standby"],
  [read, "standby", { isLazy: true, shape: "part" }, "read on standby"],
  [read, "standby", { isLazy: true, on: "standby" }, "read on standby"],
  [read, "standby", { reason: "backend_pid" }, "alone on standby"],
  [read, "primary", {}, "fix on primary"],
  [read, "primary", { isLazy: true }, "read on primary"],
  [read, "primary", { isLazy: true, dependsOnBlock: true }, "fix on primary"],
  [read, "primary", { isLazy: true, shape: "portal" }, "fix on primary"],
  [read, "primary", { isLazy: true, isolation: "repeatable_read" }, "fix on primary"],
])("in a movable block, %s routed to the %s with %j: %s", (sql, routedTo, options, expected) => {
  expect(targetOf(true, sql, routedTo, options)).toBe(expected);
});

test.each<Row>([
  [write, "primary", { on: "primary", reason: "write" }, "fix on primary"],
  [read, "standby", { on: "primary" }, "alone on standby"],
  [read, "standby", { on: "primary", hasLocks: true }, "fix on primary"],
  [
    read,
    "standby",
    { on: "primary", hasLocks: true, balancesAfterWrite: true },
    "alone on standby",
  ],
  [read, "standby", { on: "primary", shape: "limited" }, "fix on primary"],
  [read, "standby", { on: "primary", isPoolFull: true }, "fix on primary"],
  [read, "standby", { on: "primary", isPoolFull: true, reason: "backend_pid" }, "alone on standby"],
  ["DEALLOCATE p", "standby", { on: "primary" }, "fix on primary"],
  [read, "standby", { on: "primary", shape: "portal" }, "fix on primary"],
  [read, "primary", { on: "primary" }, "fix on primary"],
])("in a fixed block, %s routed to the %s with %j: %s", (sql, routedTo, options, expected) => {
  expect(targetOf(false, sql, routedTo, options)).toBe(expected);
});
