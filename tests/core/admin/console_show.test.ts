import { expect, test } from "bun:test";
import { consoleTable } from "../../../core/admin/console_show.ts";
import { nodeId } from "../../../core/base/state.ts";
import { AT, view } from "./views.ts";

test("shared connections take none of the slots that SHOW LISTS counts as free", () => {
  const connections = Array.from({ length: 20 }, (_, pid) => ({ pid, openedAt: AT, isIdle: true }));
  const shared = {
    ...{ node: nodeId(0), database: "app", user: "bob", clients: 0, inUse: 0, idle: 20 },
    ...{ size: 20, pinned: 0, waiting: 0, longestWaitSeconds: 0, timeouts: 0, connections },
  };
  const info = { now: AT, memory: [], hosts: [] };
  const { rows } = consoleTable("lists", { ...view, serverPools: () => [shared] }, info);
  expect(rows).toContainEqual(["used_servers", "22"]);
  expect(rows).toContainEqual(["free_servers", "6"]);
});
