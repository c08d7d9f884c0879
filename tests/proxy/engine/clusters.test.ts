/** A standalone server is independent of the cluster of pgpool.conf. */
import { afterEach, describe, expect, test } from "bun:test";
import { nodeId, withNode } from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import type { Engine } from "../../../proxy/engine/engine.ts";
import { eventually } from "../../cluster/harness/machine.ts";
import { type EngineClient, engineFixture } from "../engine_fixture.ts";

let engine: Engine;
afterEach(async () => {
  engine.terminateAll();
  await engine.untilEmpty();
});

const lastType = async (client: EngineClient) =>
  String.fromCharCode((await client.query("SELECT 1")).at(-1)?.type ?? 0);

describe.each(["session", "transaction"])("%s pooling", (mode) => {
  function start() {
    const fixture = engineFixture();
    engine = fixture.engine;
    const files: Record<string, string> = {
      "/pgpool.conf":
        "backend_hostname0 = 'h0'\nbackend_port0 = 5432\npools_file = '/pools.ini'\nclient_idle_limit_in_recovery = -1",
      "/pools.ini": `[databases]\nalice = host=other pool_mode=${mode}`,
    };
    const { config } = loadConfig({
      file: "/pgpool.conf",
      readFile: (path) => files[path],
      osHostname: "localhost",
    });
    engine.reconfigure(config, engine.login, engine.backendDeps);
    return fixture;
  }

  test("draining and detaching node 0 leaves its transactions open", async () => {
    const { connect } = start();
    const client = await connect();
    await client.query("BEGIN");
    const { empty, release } = await engine.cluster.draining.drain([nodeId(0)], 0);
    engine.publish(withNode(engine.cluster.draining.published, nodeId(0), { status: "down" }, 0));
    release();
    expect([empty, await lastType(client), await lastType(await connect())]).toEqual([
      true,
      "Z",
      "Z",
    ]);
  });

  test("online recovery does not await, terminate or block its clients", async () => {
    const { connect } = start();
    const client = await connect();
    const { empty } = await engine.cluster.draining.quiesce(0);
    engine.clients.tick(true);
    expect([empty, await lastType(client), await lastType(await connect())]).toEqual([
      true,
      "Z",
      "Z",
    ]);
  });

  test("its state exists only while it has clients or connections", async () => {
    const { connect } = start();
    const existsAfterSweep = () => {
      for (let i = 0; i < 120; i++) engine.clusters.tick();
      return engine.clusters.hasStandalone;
    };
    expect(engine.clusters.hasStandalone).toBe(false);
    await connect();
    engine.closeIdle(undefined);
    expect(existsAfterSweep()).toBe(true);
    engine.clients.terminateAll();
    await eventually(existsAfterSweep, (exists) => !exists);
  });
});
