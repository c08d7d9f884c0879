import { expect, test } from "bun:test";
import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { defaultConfigDir, defaultKeyFile, workDirectory } from "../../../cmd/cli/default_paths.ts";

test.each<[title: string, executable: string, existing: string[], dir: string]>([
  ["beside the installation", "/opt/pgpool/bin/pgpool", ["/opt/pgpool/etc"], "/opt/pgpool/etc"],
  ["beside it, before Debian's", "/opt/p/bin/pgpool", ["/opt/p/etc", "/etc/pgpool2"], "/opt/p/etc"],
  ["Debian's when nothing is beside", "/opt/p/bin/pgpool", ["/etc/pgpool2"], "/etc/pgpool2"],
  ["a source build's at last", "/opt/p/bin/pgpool", [], "/usr/local/etc"],
  ["never beside a binary outside bin/", "/src/dist/pgpool", ["/src/etc"], "/usr/local/etc"],
  ["never /usr/etc", "/usr/bin/pgpool", ["/usr/etc", "/etc/pgpool2"], "/etc/pgpool2"],
])("configuration files are looked for %s", (_, executable, existing, dir) => {
  expect(defaultConfigDir(executable, (path) => existing.includes(path))).toBe(dir);
});

test("the key file comes from the environment, else the home directory", () => {
  expect(defaultKeyFile({ PGPOOLKEYFILE: "/k" })).toBe("/k");
  expect(defaultKeyFile({})).toEndWith("/.pgpoolkey");
  expect(defaultKeyFile({ PGPOOLKEYFILE: "" })).toBe(defaultKeyFile({}));
});

test("a relative work_dir is beside pgpool.conf, or where only the current directory has it", () => {
  const dir = mkdtempSync(join(tmpdir(), "places-"));
  const [etc, here] = [join(dir, "etc"), join(dir, "here")];
  for (const name of ["etc/both", "here/both", "here/log"]) {
    mkdirSync(join(dir, name), { recursive: true });
  }
  const found = (name: string) => workDirectory(etc, name, here);
  expect(["both", "log", "none", "", "/log"].map(found)).toEqual([
    join(etc, "both"),
    join(here, "log"),
    join(etc, "none"),
    etc,
    "/log",
  ]);
  rmSync(dir, { recursive: true });
});
