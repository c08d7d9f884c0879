/** Builds the container image on a Debian base made from local packages, and runs it. */
import { expect } from "bun:test";
import { join } from "node:path";
import { StrictContainer } from "../harness/container.ts";
import {
  eventually,
  freePort,
  mustRun,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const imageTest = await testNeeding(
  "dist/pgpool",
  "container engine with the image of tests/cluster/postgres_image",
  "mmdebstrap (as root)",
);

const image = "localhost/pgpool-test-image:latest";
const { PGPOOL_TEST_DEBIAN_ROOT: root = "" } = process.env;

imageTest(
  "runs as any user on a read-only root, with settings from the environment",
  async () => {
    await mustRun([join(import.meta.dirname, "../pgpool_image"), image, root], {
      deadlineMs: 400_000,
    });

    await using scope = new Scope();
    const server = await Postgres.create(scope);
    const [port, pcpPort] = [await freePort(), await freePort()];
    await using container = await StrictContainer.start(image, {
      PGPOOL_PARAMS_PORT: port,
      PGPOOL_PARAMS_PCP_PORT: pcpPort,
      PGPOOL_PARAMS_BACKEND_HOSTNAME0: "127.0.0.1",
      PGPOOL_PARAMS_BACKEND_PORT0: server.port,
      PGPOOL_PARAMS_BACKEND_FLAG0: "DISALLOW_TO_FAILOVER",
      PGPOOL_PARAMS_SR_CHECK_USER: "postgres",
    });
    const health = (wanted: string) =>
      eventually(
        () => container.health(),
        (output) => output.startsWith(wanted),
        { deadlineMs: 60_000, what: `the container to say ${wanted}` },
      );
    await health("0 serving");
    const login = { user: "postgres", database: "test" };
    await RawClient.session({ host: "127.0.0.1", port }, login, async (client) => {
      expect(await client.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
    });
    await server.stop();
    await health("1 ");
    expect(await container.stop()).toBe("exit 0");
    expect(await container.log()).toContain("successfully started");
  },
  600_000,
);
