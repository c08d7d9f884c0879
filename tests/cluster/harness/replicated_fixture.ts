/** Helpers for the tests of native replication and snapshot isolation. */
import { afterAll, expect } from "bun:test";
import { type Config, type TestCluster, withDiagnostics, withPgpool } from "./failover_fixture.ts";
import {
  eventually,
  Pgpool,
  Postgres,
  type QueryResult,
  RawClient,
  Scope,
  superuser,
  type Target,
} from "./harness.ts";

export const codesOf = ({ errors }: QueryResult) => errors.map(({ C }) => C);

export const connect = (to: Target, database = "test") =>
  RawClient.login(to, { user: superuser, database }, 20_000);

/** Runs one Query after the other, and expects no error. */
export async function run(client: RawClient, ...statements: readonly string[]): Promise<void> {
  for (const sql of statements) expect([sql, codesOf(await client.query(sql))]).toEqual([sql, []]);
}

/** Waits until one process of this server waits for a lock. */
export const untilWaiting = (node: Postgres | undefined) =>
  eventually(
    async () => await node?.value("SELECT count(*) FROM pg_locks WHERE NOT granted"),
    (found) => found === "1",
  );

/** One value from each node. */
export const valuesOn = (nodes: readonly Postgres[], sql: string): Promise<(string | null)[]> =>
  Promise.all(nodes.map((node) => node.value(sql)));

/** Like `withTestCluster`, but the servers do not replicate by themselves. */
export async function withReplicas(
  count: number,
  config: Config,
  body: (testCluster: TestCluster) => Promise<void>,
  settings: Readonly<Record<string, string | number>> = {},
): Promise<void> {
  await using scope = new Scope();
  const nodes = await Promise.all(
    Array.from({ length: count }, () => Postgres.create(scope, { settings })),
  );
  const mode = { backend_clustering_mode: "native_replication" };
  await withPgpool(scope, nodes, { ...mode, ...config }, body);
}

/** Like `withReplicas`, with the same two nodes for all tests of a file. Each test begins without `schemas`, and with an empty `public`. */
export function sharedReplicas(...schemas: readonly string[]) {
  const scope = new Scope();
  afterAll(() => scope.close());
  const start = async (): Promise<TestCluster> => {
    const nodes = await Promise.all([Postgres.create(scope), Postgres.create(scope)]);
    const config = { backend_clustering_mode: "native_replication" };
    const pgpool = await Pgpool.create(scope, { backends: nodes, config });
    await pgpool.untilServing();
    return { nodes, pgpool, scope };
  };
  let testCluster: TestCluster | undefined;
  return async (body: (testCluster: TestCluster) => Promise<void>): Promise<void> => {
    testCluster ??= await start();
    const { pgpool, nodes } = testCluster;
    await pgpool.sql(
      `DROP SCHEMA IF EXISTS ${["public", ...schemas]} CASCADE; CREATE SCHEMA public`,
    );
    await withDiagnostics([pgpool, ...nodes], () => body({ nodes, pgpool, scope }));
  };
}
