import { afterEach, beforeEach, describe, expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { findPostgres } from "../../../cmd/setup/postgres_finder.ts";

let dir = "";
beforeEach(() => {
  dir = mkdtempSync(join(tmpdir(), "finder-"));
});
afterEach(() => rmSync(dir, { recursive: true, force: true }));

const writeProgram = (path: string, script: string) =>
  writeFileSync(path, `#!/bin/sh\n${script}\n`, { mode: 0o755 });

/** Programs that only tell a version. */
function install(bin: string, major: number): string {
  mkdirSync(bin, { recursive: true });
  for (const name of ["initdb", "pg_ctl", "postgres"]) {
    writeProgram(join(bin, name), `echo "${name} (PostgreSQL) ${major}.4"`);
  }
  return bin;
}

/** A PATH with an installer that notes its words and then does as `script` says; $4 is the folder. */
function installerPath(name: string, script: string): string {
  const path = join(dir, `path-${name}`);
  mkdirSync(path);
  writeProgram(join(path, name), `echo "${name} $*" >> ${dir}/calls\n${script}`);
  return path;
}
const makesPostgres = () => {
  install(join(dir, "packed"), 18);
  return `/bin/mkdir -p "$4" && /bin/cp -r ${dir}/packed "$4/bin"`;
};

const places = () => ({ debianRoot: join(dir, "debian"), condaFolder: join(dir, "cache/pg") });
const find = (env: Record<string, string>, send?: (line: string) => void) =>
  findPostgres({ env, paths: places(), ...(send && { print: send }) });

describe("findPostgres()", () => {
  test("PGBIN comes first, then pg_config, Debian's newest, and conda-forge's last", async () => {
    install(join(dir, "cache/pg/bin"), 18);
    expect((await find({ PATH: "" })).bin).toBe(join(dir, "cache/pg/bin"));

    for (const major of [9, 15, 18]) install(join(dir, "debian", String(major), "bin"), major);
    expect(await find({ PATH: "" })).toEqual({ bin: join(dir, "debian/18/bin"), major: 18 });

    const configured = install(join(dir, "configured"), 16);
    mkdirSync(join(dir, "path"));
    writeProgram(join(dir, "path/pg_config"), `echo ${configured}`);
    const env = { PATH: join(dir, "path") };
    expect((await find(env)).bin).toBe(configured);

    const own = install(join(dir, "own"), 17);
    expect((await find({ ...env, PGBIN: own })).major).toBe(17);
    expect((await find({ ...env, PGBIN: join(dir, "none") })).bin).toBe(configured);
  });

  test("installs a missing PostgreSQL once, only from conda-forge, and reports it", async () => {
    const script = makesPostgres();
    const conda = installerPath("conda", "exit 1");
    const PATH = `${conda}:${installerPath("micromamba", script)}`;
    const output: string[] = [];
    const found = await find({ PATH }, (line) => output.push(line));
    expect(found).toEqual({ bin: join(dir, "cache/pg/bin"), major: 18 });
    expect(output).toEqual([
      `PostgreSQL is not installed: micromamba is installing it from conda-forge into ${dir}/cache/pg`,
    ]);
    expect(await find({ PATH })).toEqual(found);
    const calls = readFileSync(join(dir, "calls"), "utf8");
    expect(calls).toMatch(
      /^micromamba create -y -p \S+ --override-channels -c conda-forge postgresql\n$/,
    );
  });

  test("two concurrent installations both succeed and leave one copy", async () => {
    const env = { PATH: installerPath("mamba", makesPostgres()) };
    const [one, two] = await Promise.all([find(env), find(env)]);
    expect(one).toEqual(two);
    expect(readdirSync(join(dir, "cache"))).toHaveLength(2); // the folder, and the link to it
  });

  test("an installer that fails is quoted, and leaves nothing", async () => {
    const env = { PATH: installerPath("conda", "echo no network; exit 1") };
    await expect(find(env)).rejects.toMatchObject({
      message: `${dir}/path-conda/conda could not install PostgreSQL from conda-forge`,
      detail: "no network",
    });
    expect(readdirSync(join(dir, "cache"))).toEqual([]);
  });

  test("says how to install PostgreSQL when nothing can get it", async () => {
    await expect(find({ PATH: "" })).rejects.toMatchObject({
      message: "PostgreSQL is not installed",
      hint: expect.stringMatching(/apt install postgresql.*brew install.*micromamba/),
    });
  });
});
