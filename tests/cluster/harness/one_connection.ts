/** A server, and a pgpool whose clients all share one connection to it. */
import { afterAll, beforeAll } from "bun:test";
import { defaultChecks, Pgpool, Postgres, Scope } from "./harness.ts";

export const login = { user: "postgres", database: "test" };

type Servers = { primary: Postgres; pgpool: Pgpool };

/** Both run from the first test of the calling file to its last one. The result is empty before. */
export function oneConnection(
  config: Readonly<Record<string, string | number>> = {},
): Readonly<Servers> {
  const servers = {} as Servers;
  let scope: Scope;
  beforeAll(async () => {
    scope = new Scope();
    servers.primary = await Postgres.create(scope);
    servers.pgpool = await Pgpool.create(scope, {
      backends: [servers.primary],
      config: { ...defaultChecks, pool_mode: "transaction", default_pool_size: 1, ...config },
    });
    await servers.pgpool.untilServing();
  }, 300_000);
  afterAll(() => scope.close());
  return servers;
}
