/** Builds the executable for another CPU architecture, with Bun's runtime for it from npm. */
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

/** By Debian's name, which container platforms also use. */
const targets = {
  amd64: { target: "bun-linux-x64", runtime: "@oven/bun-linux-x64" },
  arm64: { target: "bun-linux-arm64", runtime: "@oven/bun-linux-aarch64" },
} as const;

export type Architecture = keyof typeof targets;
export const architectures = Object.keys(targets) as readonly Architecture[];

type PackageVersion = { readonly version: string; readonly integrity: string };

const root = join(fileURLToPath(import.meta.url), "../..");

export function crossBuild(architecture: Architecture, outfile: string): void {
  const { target, runtime } = targets[architecture];
  const dir = mkdtempSync(join(tmpdir(), "pgpool-runtime-"));
  try {
    const options = [`--target=${target}`, `--runtime=${downloadRuntime(runtime, dir)}`];
    execFileSync(process.execPath, [join(root, "build.ts"), ...options, `--outfile=${outfile}`]);
  } finally {
    rmSync(dir, { recursive: true, force: true });
  }
}

/**
 * Returns the path of the runtime. `npm install` skips packages for other CPUs, but `npm pack`
 * accepts them, and uses npm's configured registry and cache.
 */
function downloadRuntime(name: string, dir: string): string {
  const locked = lockedVersion(name);
  const spec = `${name}@${locked.version}`;
  const output = execFileSync(
    "npm",
    ["pack", spec, "--json", "--prefer-offline", "--loglevel=error", "--pack-destination", dir],
    { cwd: root, encoding: "utf8" },
  );
  const [packed] = JSON.parse(output) as readonly (PackageVersion & { filename: string })[];
  if (packed?.integrity !== locked.integrity) {
    throw new Error(`the checksum of ${spec} does not match package-lock.json`);
  }
  const executable = "package/bin/bun";
  execFileSync("tar", ["-xzf", join(dir, packed.filename), "-C", dir, executable]);
  return join(dir, executable);
}

function lockedVersion(name: string): PackageVersion {
  const { packages } = JSON.parse(readFileSync(join(root, "package-lock.json"), "utf8")) as {
    readonly packages: Readonly<Record<string, PackageVersion>>;
  };
  const locked = packages[`node_modules/${name}`];
  // The executable contains bytecode, which is specific to the version of Bun that compiled it.
  if (locked?.version !== Bun.version) {
    throw new Error(`package-lock.json does not list ${name} ${Bun.version}: run npm install`);
  }
  return locked;
}
