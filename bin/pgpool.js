#!/usr/bin/env node
/**
 * What npm links under every name of the program. Runs the executable that `npm run build` has made, if
 * there is one, else the sources by the Bun that npm has installed.
 */
import { spawn } from "node:child_process";
import { existsSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import { basename, join } from "node:path";
import { fileURLToPath } from "node:url";

const root = fileURLToPath(new URL("..", import.meta.url));
const classicWords = {
  pg_md5: ["md5"],
  pg_enc: ["enc"],
  pgpool_setup: ["setup"],
  watchdog_setup: ["watchdog", "setup"],
  wd_cli: ["watchdog", "cli"],
};

/** What the name by which it was called says before the arguments. */
function wordsOf(name) {
  if (name.startsWith("pcp_")) return ["pcp", name.slice("pcp_".length)];
  return classicWords[name] ?? [];
}

const PLACEHOLDER_SIZE_MAX = 1_000_000;

/**
 * Bun's install script moves the executable from its platform package to bun/bin/bun.exe. If npm
 * skipped the script, that file is only a placeholder.
 */
function findBun() {
  const { resolve } = createRequire(import.meta.url);
  const platform = `@oven/bun-${process.platform}-${process.arch === "arm64" ? "aarch64" : "x64"}`;
  for (const name of ["bun/bin/bun.exe", `${platform}/bin/bun`, `${platform}-musl/bin/bun`]) {
    try {
      const path = resolve(name);
      if (statSync(path).size > PLACEHOLDER_SIZE_MAX) return path;
    } catch {
      // not installed
    }
  }
  return "bun";
}

// The current directory may hold an application's .env and bunfig.toml.
const ignoreProjectFiles = ["--no-env-file", "--config=/dev/null"];
const args = [...wordsOf(basename(process.argv[1] ?? "")), ...process.argv.slice(2)];
const built = join(root, "dist/pgpool");
const [program, ...words] = existsSync(built)
  ? [built, ...args]
  : [findBun(), ...ignoreProjectFiles, join(root, "cmd/main.ts"), ...args];

// The arguments may contain a password, which ps would show.
process.title = "pgpool";

const env = { ...process.env, PGPOOL_LAUNCHER_PID: String(process.pid) };
const child = spawn(program, words, { stdio: "inherit", env });
for (const signal of ["SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2"]) {
  process.on(signal, () => child.kill(signal));
}
child.on("error", (error) => {
  console.error(`pgpool: could not start ${program}: ${error.message}`);
  console.error("HINT:  Reinstall pgpool without --omit=optional, or put bun on the PATH.");
  process.exitCode = 1;
});
child.on("exit", (code, signal) => {
  process.exitCode = code ?? (signal === null ? 1 : 128);
});
