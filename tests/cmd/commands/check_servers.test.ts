import { expect, test } from "bun:test";
import { checkServers, tryDiscoverServers } from "../../../cmd/commands/check_servers.ts";
import { loadConfig } from "../../../core/config/load.ts";
import { freePort } from "../../cluster/harness/machine.ts";

const files = { configFile: "/c", hbaFile: undefined, pcpFile: undefined, keyFile: undefined };

const loadedWith = (endpoint: string) =>
  loadConfig({
    file: "/c",
    readFile: (path) =>
      path === "/c"
        ? `cluster_source = patroni\npatroni_endpoints = '${endpoint}'\nbackend_weight1 = 0`
        : undefined,
    osHostname: "localhost",
  });

test("the servers listed by Patroni are checked", async () => {
  const members = ["a", "b"].map((name) => ({ name, role: "replica", host: name, port: 5432 }));
  const patroni = Bun.serve({
    port: 0,
    hostname: "127.0.0.1",
    fetch: () => Response.json({ members }),
  });
  const { config } = await tryDiscoverServers(
    loadedWith(`http://127.0.0.1:${patroni.port}`),
    files,
  );
  await patroni.stop(true);
  expect(
    config.backends.map(({ hostname, weight, application_name }) => [
      hostname,
      weight,
      application_name,
    ]),
  ).toEqual([
    ["a", 1, "a"],
    ["b", 0, "b"],
  ]);
});

test("an unresponsive Patroni is an error", async () => {
  const found = await checkServers(loadedWith(`http://127.0.0.1:${await freePort()}`), files);
  expect(found).toMatchObject([
    {
      severity: "ERROR",
      message: "could not discover the servers (cluster_source = patroni)",
    },
  ]);
});
