/**
 * `npm run build`: one file, dist/pgpool, that needs neither sources nor node_modules.
 *
 *   bun build.ts [--target=bun-linux-arm64 [--runtime=PATH]] [--outfile=PATH]
 *
 * `--runtime` names the bun executable of the target when it cannot be downloaded.
 */
import { mkdirSync, renameSync, rmSync, statSync } from "node:fs";
import { dirname, join, relative } from "node:path";
import { parseArgs } from "node:util";
import { dashboard } from "./cmd/server/dashboard.ts";
import { licenseFiles } from "./cmd/setup/license_files.ts";
import { bundledPackages, unlistedPackages } from "./cmd/setup/notices.ts";
import { sampleScripts } from "./cmd/setup/sample_scripts.ts";

const { values } = parseArgs({
  options: {
    target: { type: "string" },
    runtime: { type: "string" },
    outfile: { type: "string", default: join(import.meta.dir, "dist", "pgpool") },
  },
});

if (values.target !== undefined && !isTarget(values.target)) {
  console.error(`unknown target "${values.target}"; such as bun-linux-x64 or bun-linux-arm64`);
  process.exit(1);
}

/** Replacements for the modules that read files which the binary does not have. */
const embeddedModules = {
  "cmd/server/load_parser.ts": `export { loadEmbeddedParser as loadParser } from "../../proxy/parser/parser_embedded.ts";`,
  "cmd/setup/sample_scripts.ts": `export const sampleScripts = ${JSON.stringify(sampleScripts)};`,
  "cmd/setup/license_files.ts": `export const licenseFiles = ${JSON.stringify(licenseFiles)};`,
  // Built first, because a nested `Bun.build` hangs.
  "cmd/server/dashboard.ts": `const page = ${JSON.stringify(await dashboard())}; export const dashboard = async () => page;`,
};
const unmatched = new Set(Object.keys(embeddedModules));
const embed: Bun.BunPlugin = {
  name: "embed",
  setup(build) {
    for (const [path, contents] of Object.entries(embeddedModules)) {
      build.onLoad({ filter: new RegExp(`/${path.replaceAll(".", "\\.")}$`) }, () => {
        unmatched.delete(path);
        return { contents, loader: "ts" };
      });
    }
  },
};

const startedMs = performance.now();
mkdirSync(dirname(values.outfile), { recursive: true });
const tempFile = `${values.outfile}.new.${process.pid}`; // the old binary may be running
const result = await Bun.build({
  entrypoints: [join(import.meta.dir, "cmd", "main.ts")],
  // bytecode starts faster; with the default format it would bake in the build machine's paths
  format: "esm",
  bytecode: true,
  minify: true,
  // each command loads only its own modules, so that the PCP programs start sooner
  splitting: true,
  target: "bun",
  plugins: [embed],
  metafile: true,
  compile: {
    outfile: tempFile,
    // the current directory may hold an application's .env and bunfig.toml
    autoloadDotenv: false,
    autoloadBunfig: false,
    ...(values.target === undefined ? {} : { target: values.target }),
    ...(values.runtime === undefined ? {} : { executablePath: values.runtime }),
  },
  throw: false,
});
for (const log of result.logs) console.error(String(log));
if (!result.success) process.exit(1);
if (unmatched.size > 0) {
  fail(`no module matches ${[...unmatched].join(", ")}: update embeddedModules in build.ts`);
}
// Relative paths, because npm installs pgpool itself in a node_modules directory.
const inputs = Object.keys(result.metafile?.inputs ?? {}).map((path) =>
  relative(import.meta.dir, path),
);
const unlisted = unlistedPackages(inputs, bundledPackages(import.meta.dir));
if (unlisted.length > 0) {
  fail(`the third-party notices omit ${unlisted.join(", ")}: update dependencies in package.json`);
}
renameSync(tempFile, values.outfile);
const sizeMb = statSync(values.outfile).size / 1_000_000;
const elapsedSeconds = (performance.now() - startedMs) / 1000;
console.log(`${values.outfile}: ${sizeMb.toFixed(1)} MB in ${elapsedSeconds.toFixed(1)} s`);

function fail(message: string): never {
  rmSync(tempFile, { force: true });
  console.error(message);
  process.exit(1);
}

function isTarget(name: string): name is Bun.Build.CompileTarget {
  return name.startsWith("bun-");
}
