/** Console authorization (CVE-2026-6667: PgBouncer let any console user terminate clients). */
import { expect, test } from "bun:test";
import { consoleShows, databaseActions } from "../../core/admin/console_command.ts";
import { consoleAnswer } from "../../pcp/console.ts";
import { Stage } from "./stage.ts";

const commands = [
  ...databaseActions.map((action) => `${action} shop`),
  ...["KILL_CLIENT 7", "RELOAD", "SHUTDOWN", "SHUTDOWN WAIT_FOR_CLIENTS"],
];

test.each(commands)("%s is for admin_users, and not for stats_users", async (command) => {
  const { services, deeds } = new Stage();
  const { signal } = new AbortController();
  await expect(consoleAnswer(command, { looksOnly: true, signal }, services)).rejects.toThrow(
    "admin access needed",
  );
  expect(deeds).toEqual([]);
  await consoleAnswer(command, { looksOnly: false, signal }, services);
  expect(deeds).toHaveLength(1);
});

test("SHOW is for both, and does nothing", async () => {
  const { services, deeds } = new Stage();
  const { signal } = new AbortController();
  for (const what of consoleShows) {
    await consoleAnswer(`SHOW ${what}`, { looksOnly: true, signal }, services);
  }
  expect(deeds).toEqual([]);
});
