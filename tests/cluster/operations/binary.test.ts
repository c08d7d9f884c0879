/** Runs a copy of the binary without sources or node_modules, to detect embedded build paths. */
import { describe, expect, test } from "bun:test";
import { copyFileSync, mkdirSync, readdirSync, readlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { classicNames } from "../../../cmd/cli/classic_names.ts";
import { versionLine } from "../../../core/base/version.ts";
import {
  missing,
  mustRun,
  ourBinary,
  Pgpool,
  Postgres,
  repositoryRoot,
  runCommand,
  Scope,
} from "../harness/harness.ts";

/** The ways to a mount namespace of one's own: as root, or by a user namespace where allowed. */
const waysApart = [
  ["unshare", "-m"],
  ["unshare", "-r", "-m"],
] as const;

async function findWayApart(): Promise<readonly [string, ...string[]] | undefined> {
  for (const variant of waysApart) {
    const ran = await runCommand([...variant, "mount", "-t", "tmpfs", "none", "/mnt"]).catch(
      () => {},
    );
    if (ran?.code === 0) return variant;
  }
  return undefined;
}

const wayApart = await findWayApart();
const lacking = [
  ...(await missing("dist/pgpool")),
  ...(wayApart === undefined ? ["a mount namespace (unshare)"] : []),
];
const hidden = (title: string, body: () => Promise<void>, timeoutMs?: number) =>
  lacking.length === 0
    ? test(title, body, timeoutMs)
    : test.skip(`${title} [not available: ${lacking.join(", ")}]`, body);

/** A copy of the binary, and a program that runs it with the repository covered by nothing. */
async function isolate(scope: Scope): Promise<{ readonly bin: string; readonly wrapped: string }> {
  const bin = join(scope.dir, "alone", "pgpool");
  mkdirSync(join(scope.dir, "alone"));
  copyFileSync(ourBinary()?.path ?? "", bin);
  const wrapped = join(scope.dir, "alone", "wrapped");
  const variant = (wayApart ?? []).join(" ");
  const cover = `mount -t tmpfs none '${repositoryRoot}' && cd / && exec "$0" "$@"`;
  writeFileSync(
    wrapped,
    `#!/bin/sh\nexec ${variant} sh -c '${cover.replaceAll("'", "'\\''")}' ${bin} "$@"\n`,
    {
      mode: 0o755,
    },
  );
  return { bin, wrapped };
}

describe("the binary, with sources and node_modules hidden", () => {
  hidden("the sources are hidden", async () => {
    const variant = wayApart ?? ["false"];
    const cover = `mount -t tmpfs none '${repositoryRoot}' && ls -A '${repositoryRoot}'`;
    expect(await mustRun([variant[0], ...variant.slice(1), "sh", "-c", cover])).toBe("");
  });

  hidden("prints its version and rejects an invalid option", async () => {
    await using scope = new Scope();
    const { wrapped } = await isolate(scope);
    const version = await runCommand([wrapped, "--version"]);
    expect(version).toMatchObject({ code: 0, stdout: "", stderr: `${versionLine}\n` });
    const wrong = await runCommand([wrapped, "-Z"]);
    expect(wrong.code).toBe(1);
    expect(wrong.stderr).toStartWith("pgpool: illegal option -- Z\n");
  });

  hidden("installs itself and runs each tool by its classic name", async () => {
    await using scope = new Scope();
    const { wrapped } = await isolate(scope);
    const prefix = join(scope.dir, "prefix");
    await mustRun([wrapped, "install", "--prefix", prefix]);
    expect(readdirSync(join(prefix, "bin")).sort()).toEqual(["pgpool", ...classicNames].sort());
    expect(readlinkSync(join(prefix, "bin/pg_md5"))).toBe("pgpool");
    const hash = await mustRun([join(prefix, "bin/pg_md5"), "postgres"]);
    expect(hash).toBe("e8a48653851e28c69d0506508fb27fc5\n");
    const pcp = await runCommand([join(prefix, "bin/pcp_node_info"), "--version"]);
    expect(pcp.stderr).toStartWith("pcp_node_info (pgpool-II) ");
    const help = await runCommand([join(prefix, "bin/pgpool"), "--help"]);
    expect(help.stdout).toContain(join(prefix, "etc/pgpool.conf"));
  });

  hidden(
    "serves queries with its embedded SQL parser",
    async () => {
      await using scope = new Scope();
      const { wrapped } = await isolate(scope);
      const primary = await Postgres.create(scope);
      const standby = await primary.createStandby();
      const pgpool = await Pgpool.create(scope, {
        program: { kind: "ours", path: wrapped },
        backends: [
          { host: primary.host, port: primary.port, weight: 0 },
          { host: standby.host, port: standby.port, weight: 1 },
        ],
      });
      await pgpool.untilServing();
      // Only who parsed it knows that the one may be read anywhere and the other locks a row.
      await pgpool.sessionAllNodes({ user: "postgres", database: "test" }, async (client) => {
        const read = await client.rows("SELECT inet_server_port() AS port");
        expect(read).toEqual([{ port: String(standby.port) }]);
        const lock = await client.rows(
          "SELECT inet_server_port() AS port FROM (SELECT 1 FROM pg_class LIMIT 1 FOR UPDATE) AS x",
        );
        expect(lock).toEqual([{ port: String(primary.port) }]);
      });
    },
    300_000,
  );
});
