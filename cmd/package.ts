/**
 * `npm run package [-- ARCHITECTURE...]` writes a tarball and a Debian package for amd64 and arm64
 * to dist/, with their checksums in SHA256SUMS. The Debian package installs to /opt/pgpool.
 */
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import {
  chmodSync,
  copyFileSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { fileURLToPath } from "node:url";
import { classicNames } from "./cli/classic_names.ts";
import { type Architecture, architectures, crossBuild } from "./cross_build.ts";

const root = join(fileURLToPath(import.meta.url), "../..");
const dist = join(root, "dist");
const nativeExecutable = join(dist, "pgpool");
const { version, description } = JSON.parse(readFileSync(join(root, "package.json"), "utf8")) as {
  readonly version: string;
  readonly description: string;
};
const nativeArchitecture = process.arch === "x64" ? "amd64" : process.arch;
/** Not "pgpool": Debian's pgpool2 conflicts with that name, so apt would remove Pgpool-II. */
const debianName = "pgpool-ts";

/** Creates the service user. The service is not started, since it has no configuration yet. */
const postinst = `#!/bin/sh
set -e
if [ "$1" = configure ] && ! getent passwd pgpool > /dev/null; then
  adduser --system --group --home /var/lib/pgpool --no-create-home --quiet pgpool
fi
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
`;

const selected = selectArchitectures(process.argv.slice(2));
const stage = mkdtempSync(join(tmpdir(), "pgpool-package-"));
try {
  chmodSync(stage, 0o755);
  stageCommonFiles();
  const files = selected.flatMap((architecture) => {
    stageExecutable(architecture);
    return [writeTarball(architecture), writeDebianPackage(architecture)];
  });
  console.log([...files, writeChecksums(files)].join("\n"));
} finally {
  rmSync(stage, { recursive: true, force: true });
}

/** Without names, `--all` selects every architecture. Otherwise only the existing build is packaged. */
function selectArchitectures(args: readonly string[]): readonly Architecture[] {
  const names = args.filter((arg) => arg !== "--all");
  if (args.length === 0) names.push(nativeArchitecture);
  const unknown = names.find((name) => !architectures.some((known) => known === name));
  if (unknown !== undefined) {
    console.error(`unknown architecture "${unknown}": use ${architectures.join(" or ")}`);
    process.exit(1);
  }
  return architectures.filter((known) => names.length === 0 || names.includes(known));
}

function write(path: string, text: string | Buffer, mode = 0o644): void {
  const file = join(stage, path);
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, text, { mode });
}

/** Only the native executable can run here, so it generates these files for every architecture. */
function stageCommonFiles(): void {
  execFileSync(nativeExecutable, ["install", "--prefix", join(stage, "opt/pgpool")]);
  const generate = (what: string) => execFileSync(nativeExecutable, ["completion", what]);
  const sample = (name: string) => readFileSync(join(root, "samples", name));
  const license = readFileSync(join(root, "LICENSE"));
  write("opt/pgpool/LICENSE", license);
  for (const file of [
    "pgpool.service",
    "postgresql_rejoin.conf",
    "grafana_dashboard.json",
    "prometheus_alerts.yaml",
  ]) {
    write(`opt/pgpool/share/${file}`, sample(file));
  }
  write("lib/systemd/system/pgpool.service", sample("pgpool.service"));
  write("etc/logrotate.d/pgpool", sample("pgpool.logrotate"));
  write("usr/share/man/man1/pgpool.1", generate("man"));
  write("usr/share/bash-completion/completions/pgpool", generate("bash"));
  write("usr/share/zsh/vendor-completions/_pgpool", generate("zsh"));
  write("usr/share/fish/vendor_completions.d/pgpool.fish", generate("fish"));
  // Shells and man look for a file with the name of the command.
  for (const classic of classicNames) {
    write(`usr/share/man/man1/${classic}.1`, ".so man1/pgpool.1\n");
    symlinkSync("pgpool", join(stage, "usr/share/bash-completion/completions", classic));
    symlinkSync("pgpool.fish", join(stage, `usr/share/fish/vendor_completions.d/${classic}.fish`));
  }
  write(`usr/share/doc/${debianName}/copyright`, license);
  const notices = readFileSync(join(stage, "opt/pgpool/share/doc/pgpool/THIRD_PARTY_NOTICES"));
  write(`usr/share/doc/${debianName}/THIRD_PARTY_NOTICES`, notices);
  write("usr/bin/pgpool", '#!/bin/sh\nexec /opt/pgpool/bin/pgpool "$@"\n', 0o755);
  write("DEBIAN/conffiles", "/etc/logrotate.d/pgpool\n");
  write("DEBIAN/postinst", postinst, 0o755);
}

function stageExecutable(architecture: Architecture): void {
  const path = join(stage, "opt/pgpool/bin/pgpool");
  if (architecture === nativeArchitecture) copyFileSync(nativeExecutable, path);
  else crossBuild(architecture, path);
  chmodSync(path, 0o755);
}

function writeTarball(architecture: Architecture): string {
  const name = `pgpool-${version}-linux-${architecture}`;
  const tarball = join(dist, `${name}.tar.gz`);
  execFileSync("tar", [
    ...["-czf", tarball, "-C", join(stage, "opt")],
    // The S flag leaves the targets of symbolic links unchanged.
    ...["--owner=0", "--group=0", `--transform=s/^pgpool/${name}/S`, "pgpool"],
  ]);
  return tarball;
}

function writeDebianPackage(architecture: Architecture): string {
  write(
    "DEBIAN/control",
    `Package: ${debianName}
Version: ${version}
Architecture: ${architecture}
Maintainer: pgpool maintainers <maintainers@pgpool.invalid>
Section: database
Priority: optional
Depends: libc6, adduser
Description: ${description}
`,
  );
  const deb = join(dist, `${debianName}_${version}_${architecture}.deb`);
  execFileSync("dpkg-deb", ["--root-owner-group", "-Zgzip", "--build", stage, deb]);
  return deb;
}

/** In the format of `sha256sum --check`. */
function writeChecksums(files: readonly string[]): string {
  const sha256 = (file: string) => createHash("sha256").update(readFileSync(file)).digest("hex");
  const path = join(dist, "SHA256SUMS");
  writeFileSync(path, files.map((file) => `${sha256(file)}  ${basename(file)}\n`).join(""));
  return path;
}
