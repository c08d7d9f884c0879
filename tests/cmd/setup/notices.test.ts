import { afterEach, beforeEach, describe, expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { licenseFiles } from "../../../cmd/setup/license_files.ts";
import {
  bundledPackages,
  thirdPartyNotices,
  typesOnly,
  unlistedPackages,
} from "../../../cmd/setup/notices.ts";

const root = join(import.meta.dir, "../../..");
const read = (path: string) => readFileSync(join(root, path), "utf8");
const notices = licenseFiles.THIRD_PARTY_NOTICES;

describe("pgpool's notices", () => {
  test("list every runtime package of the lock file", () => {
    const locked: Record<string, { version: string; dev?: true; optional?: true }> = JSON.parse(
      read("package-lock.json"),
    ).packages;
    const expected = Object.entries(locked)
      .map(([path, entry]) => ({ ...entry, name: path.replace(/.*node_modules\//, "") }))
      .filter(({ name, dev }) => name !== "" && !dev && !typesOnly.includes(name))
      // These are the platform builds of the bun package.
      .filter(({ name }) => !name.startsWith("@oven/"));
    expect(expected.length).toBeGreaterThan(5);
    for (const { name, version } of expected) expect(notices).toContain(`\n  ${name} ${version} (`);
  });

  test("list the packages of the dashboard, which is bundled separately", async () => {
    const entrypoints = [join(root, "pcp/http/page/main.ts")];
    const { metafile } = await Bun.build({ entrypoints, target: "browser", metafile: true });
    const inputs = Object.keys(metafile?.inputs ?? {});
    expect(unlistedPackages(inputs, [])).toContain("uplot");
    expect(unlistedPackages(inputs, bundledPackages(root))).toEqual([]);
  });

  test("contain the license texts verbatim, and the revisions of the LGPL libraries", () => {
    const texts = readdirSync(join(root, "licenses"), { recursive: true, encoding: "utf8" })
      .filter((path) => /\/.*\.txt$/.test(path))
      .map((path) => `licenses/${path}`);
    expect(texts).toContain("licenses/bun/LGPL-2.txt");
    for (const path of [...texts, "node_modules/uplot/LICENSE"])
      expect(notices.includes(read(path)), path).toBe(true);
    expect(notices.match(/^ +Bun's revision: [0-9a-f]{40}$/gm)).toHaveLength(2);
  });

  test("licenses/ was reviewed for these versions; after an update, see releasing.md", () => {
    expect(JSON.parse(read("package.json")).dependencies).toMatchObject({
      bun: "1.5.0",
      "libpg-query": "18.3.3",
    });
  });
});

describe("a new dependency", () => {
  let dir = "";
  const write = (path: string, text: string) => {
    mkdirSync(dirname(join(dir, path)), { recursive: true });
    writeFileSync(join(dir, path), text);
  };
  const addPackage = (path: string, name: string, dependencies = {}) =>
    write(
      `${path}/package.json`,
      JSON.stringify({ name, version: "1.0.0", license: "MIT", dependencies }),
    );
  beforeEach(() => {
    dir = mkdtempSync(join(tmpdir(), "notices-"));
    write("licenses/preamble.txt", "@PACKAGES@");
    addPackage(".", "pgpool", { direct: "1" });
    addPackage("node_modules/direct", "direct", { "@scope/indirect": "1" });
    write("node_modules/direct/LICENSE.md", "text of direct");
    addPackage("node_modules/@scope/indirect", "@scope/indirect", { direct: "1" });
  });
  afterEach(() => rmSync(dir, { recursive: true, force: true }));

  test("needs a license text, even if it is indirect", () => {
    expect(() => thirdPartyNotices(dir)).toThrow("add its text to licenses/@scope/indirect/");
    write("licenses/@scope/indirect/MIT.txt", "text of indirect");
    expect(thirdPartyNotices(dir)).toMatch(/text of direct.*text of indirect/s);
  });

  test("is reported if it is bundled but not declared", () => {
    const inputs = [
      "cmd/main.ts",
      "node_modules/@scope/indirect/a.js",
      "node_modules/direct/node_modules/pg/a.js",
    ];
    expect(unlistedPackages(inputs, bundledPackages(dir))).toEqual(["pg"]);
  });
});
