/** PostgreSQL 18's `oauth` method: the client's token is passed through to a single server. */
import { expect } from "bun:test";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  cString,
  errorFields,
  findPostgres,
  findProgram,
  frame,
  int32s,
  mustRun,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  repositoryRoot,
  Scope,
  startupPacket,
  testNeeding,
} from "../harness/harness.ts";

const oauthTest = await testNeeding("dist/pgpool", "postgres (conda-forge)", "gcc");

/** PostgreSQL brings no module that judges tokens. */
async function buildValidator(scope: Scope, bin: string): Promise<string> {
  const headers = (await mustRun([join(bin, "pg_config"), "--includedir-server"])).trim();
  const module = join(scope.dir, "oauth_validator.so");
  const source = join(repositoryRoot, "tests/cluster/auth/oauth_validator.c");
  const compiler = findProgram("gcc") ?? "gcc";
  const general = join(headers, "..");
  // conda-forge's headers are those of an older C library, which had this one beside locale.h.
  const own = scope.makeDir("include");
  writeFileSync(join(own, "xlocale.h"), "#include <locale.h>\n");
  await mustRun([
    ...([compiler, "-shared", "-fPIC", "-I", headers, "-I", general, "-I", own] as const),
    ...["-o", module, source],
  ]);
  return module;
}

type Talk = { readonly mechanisms: string; readonly challenge: string; readonly end: string };

/** Shows a token; `end` is "in", or the code and the text of the refusal. */
async function show(pgpool: Pgpool, token: string): Promise<Talk> {
  const client = await RawClient.connect(pgpool.tcp);
  try {
    client.send(startupPacket({ user: "alice", database: "test" }));
    let [mechanisms, challenge] = ["", ""];
    for (;;) {
      const message = await client.next();
      if (message === undefined) return { mechanisms, challenge, end: "closed" };
      const { type, body } = message;
      if (type === "Z") return { mechanisms, challenge, end: "in" };
      if (type === "E") {
        const { C, M } = errorFields(body);
        return { mechanisms, challenge, end: `${C} ${M}` };
      }
      if (type !== "R") continue;
      const request = body.readUInt32BE(0);
      if (request === 10) {
        mechanisms = body.toString("latin1", 4).replaceAll("\0", "");
        const response = Buffer.from(`n,,\x01auth=Bearer ${token}\x01\x01`);
        const parts = [cString("OAUTHBEARER"), int32s(response.length), response];
        client.send(frame("p", Buffer.concat(parts)));
      } else if (request === 11) {
        challenge = body.toString("utf8", 4);
        client.send(frame("p", Buffer.from("\x01")));
      }
    }
  } finally {
    client.destroy();
  }
}

oauthTest(
  "a token is validated by the single server, and rejected with a reason in transaction pooling",
  async () => {
    await using scope = new Scope();
    const install = await findPostgres("conda-forge");
    if (install === undefined) throw new Error("unreachable: it is needed");
    const settings = { oauth_validator_libraries: await buildValidator(scope, install.bin) };
    const server = await Postgres.create(scope, { install, settings });
    await server.createRole("alice", "secret");
    await server.setHba([
      "host all postgres all trust",
      'host all all all oauth issuer="https://id.example.org" scope="openid"',
    ]);
    const start = (options: Partial<PgpoolOptions>) =>
      Pgpool.create(scope, {
        backends: [server],
        ...options,
        config: { log_min_messages: "debug5", log_client_messages: true, ...options.config },
      });

    const single = await start({});
    for (let round = 0; round < 2; round++) {
      expect(await show(single, "good")).toMatchObject({ mechanisms: "OAUTHBEARER", end: "in" });
      const refused = await show(single, "bad");
      expect(JSON.parse(refused.challenge)).toMatchObject({ status: "invalid_token" });
      expect(refused.end).toBe('28000 OAuth bearer authentication failed for user "alice"');
    }
    expect(single.log()).not.toContain("Bearer");

    const shared = await start({ config: { pool_mode: "transaction" } });
    const { end } = await show(shared, "good");
    expect(end).toBe("28000 failed to authenticate with backend using OAuth");
  },
  300_000,
);
