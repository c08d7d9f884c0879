/** Console authorization (CVE-2026-6667: PgBouncer let any console user terminate clients). */
import { expect, test } from "bun:test";
import { consoleShows, databaseActions } from "../../core/reports/console/command.ts";
import { handleConsoleQuery } from "../../pcp/console.ts";
import { Fixture } from "./fixture.ts";

const commands = [
  ...databaseActions.map((action) => `${action} shop`),
  ...["KILL_CLIENT 7", "RELOAD", "SHUTDOWN", "SHUTDOWN WAIT_FOR_CLIENTS"],
];

test.each(commands)("%s is for admin_users, and not for stats_users", async (command) => {
  const { services, calls } = new Fixture();
  const { signal } = new AbortController();
  await expect(handleConsoleQuery(command, { isReadOnly: true, signal }, services)).rejects.toThrow(
    "admin access needed",
  );
  expect(calls).toEqual([]);
  await handleConsoleQuery(command, { isReadOnly: false, signal }, services);
  expect(calls).toHaveLength(1);
});

test("SHOW is for both, and does nothing", async () => {
  const { services, calls } = new Fixture();
  const { signal } = new AbortController();
  for (const what of consoleShows) {
    await handleConsoleQuery(`SHOW ${what}`, { isReadOnly: true, signal }, services);
  }
  expect(calls).toEqual([]);
});

test("SET requires admin access and PgBouncer mode", async () => {
  const { services } = new Fixture();
  const { signal } = new AbortController();
  const set = (isReadOnly: boolean) =>
    handleConsoleQuery("SET max_client_conn=5", { isReadOnly, signal }, services);
  await expect(set(true)).rejects.toThrow("admin access needed");
  await expect(set(false)).rejects.toMatchObject({ hint: "Edit pgpool.conf and run RELOAD." });
});
