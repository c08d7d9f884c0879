import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { loginTargets } from "../../../../core/failover/replication/standby_logins.ts";
import { load } from "../../config/files.ts";

const servers = [0, 1, 2, 3].map(
  (id) => `backend_hostname${id} = 'db${id}' backend_port${id} = 5432`,
);

test.each<[string, string, number | undefined, number[]]>([
  ["the primary and each possible successor", "", 0, [0, 2]],
  ["the same behind an address that is no node", "", undefined, [0, 2]],
  ["no server that is never promoted", "backend_failover_priority2 = 0", 0, [0]],
  ["only the upstream of a cascade", "", 2, [2]],
  ["only the upstream with follow_primary_command", "follow_primary_command = 'x'", 0, [0]],
  ["nothing behind a server that is down", "", 3, []],
])("a standby's login is tested on %s", (_, settings, upstream, expected) => {
  const { config } = load([...servers, settings].join("\n"));
  const scope = { primary: nodeId(0), nodes: [0, 1, 2].map(nodeId) };
  const from = upstream === undefined ? undefined : nodeId(upstream);
  expect(loginTargets(config, scope, nodeId(1), from)).toEqual(expected.map(nodeId));
});
