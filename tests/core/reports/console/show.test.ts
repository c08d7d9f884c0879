import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import type { ConsoleReport } from "../../../../core/reports/console/columns.ts";
import { consoleTable } from "../../../../core/reports/console/show.ts";
import type { AdminView } from "../../../../core/reports/view/view.ts";
import { AT, view } from "../views.ts";

test("shared connections take none of the slots that SHOW LISTS counts as free", () => {
  const connections = Array.from({ length: 20 }, (_, pid) => ({ pid, openedAt: AT, isIdle: true }));
  const shared = {
    ...{ node: nodeId(0), database: "app", user: "bob", clients: 0, inUse: 0, idle: 20 },
    ...{
      size: 20,
      pinned: 0,
      waiting: 0,
      longestWaitSeconds: 0,
      connections,
    },
  };
  const info = { now: AT, memory: [], hosts: [] };
  const { rows } = consoleTable("lists", { ...view, serverPools: () => [shared] }, info);
  expect(rows).toContainEqual(["used_servers", "22"]);
  expect(rows).toContainEqual(["free_servers", "6"]);
});

function show(what: ConsoleReport, change: Partial<AdminView>) {
  const { columns, rows } = consoleTable(
    what,
    { ...view, ...change },
    { now: AT, memory: [], hosts: [] },
  );
  return rows.map((row) => Object.fromEntries(columns.map((name, at) => [name, row[at]])));
}

test("avg_wait_time is per second, or per assignment with PgBouncer's columns", () => {
  const traffic = {
    queries: 4,
    transactions: 4,
    received: 0,
    sent: 0,
    queryMs: 0,
    transactionMs: 0,
  };
  const databases = new Map([["app", { ...traffic, waitMs: 8, assignments: 4 }]]);
  const totals = () => ({ ...view.totals(), databases, perSecond: databases });
  const config = { ...view.config, console_columns: "pgbouncer" } as const;
  expect(show("stats", { totals })).toMatchObject([{ avg_wait_time: "8000" }]);
  expect(show("stats", { totals, config })).toMatchObject([{ avg_wait_time: "2000" }]);
});

test("a waiting login has its address and application name", () => {
  const login = { applicationName: "cron", host: "::1", port: "4000", tls: "", connectedAt: AT };
  const waiting = () => [{ database: "app", user: "bob", since: AT - 1500, login }];
  expect(show("clients", { waiting }).at(-1)).toMatchObject({
    state: "waiting",
    addr: "::1",
    application_name: "cron",
    wait: "1",
    wait_us: "500000",
  });
});

test("a real pool with the console's name is listed once", () => {
  const waiting = () => [{ database: "pgbouncer", user: "pgbouncer", since: AT }];
  const rows = show("pools", { waiting }).filter(({ database }) => database === "pgbouncer");
  expect(rows).toMatchObject([{ cl_waiting: "1" }]);
});
