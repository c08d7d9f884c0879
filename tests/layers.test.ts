/** Imports between source folders run one way. Type-only and dynamic imports count too. */
import { expect, test } from "bun:test";
import { readdirSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";

const ROOT = join(import.meta.dir, "..");

/** From the state of a forwarding session, through the steps of a request in reverse, to its entry points. */
const FORWARDING = `queue connections transactions prepared
  settle send acquire route admit fast_path classify
  responses/* .`
  .split(/\s+/)
  .map((name) => join("session/forwarding", name))
  .join(" ");

/**
 * The layers of each top-level folder, lowest first. A layer may import those before it.
 * "." is the top-level folder itself; "name/*" is one layer with its direct subfolders.
 */
const LAYERS: Record<string, string> = {
  core: `base wire sql/syntax sql/rewrite sql/analysis/code sql/analysis log auth config/*
    failover/* reports/* pcp move`,
  proxy: `util transport/* protocol transaction parser stats server/* auth/* failover/*
    routing/* catalog/* query_cache session/statements session/router session/query_cache
    session/handler ${FORWARDING} session/native/* session
    pool pool/slots auto_prepare isolation/* pool/shared/* client/* engine workers`,
  pcp: `. http http/page`,
  watchdog: `protocol election lifecheck network host etcd .`,
  cmd: `cli server/process server/auth server/upgrade server/watchdog server/pause server
    pcp setup rejoin move commands demo .`,
};

const layers = Object.entries(LAYERS).flatMap(([top, names]) =>
  names.split(/\s+/).map((name, rank) => ({ top, rank, path: join(top, name) })),
);

const sources = Object.keys(LAYERS).flatMap((top) =>
  readdirSync(join(ROOT, top), { recursive: true, encoding: "utf8" })
    .filter((name) => name.endsWith(".ts"))
    .map((name) => join(top, name)),
);

function layerOf(file: string) {
  const folder = dirname(file);
  const paths = [folder, `${folder}/*`, `${dirname(folder)}/*`];
  return layers.find(({ path }) => paths.includes(path));
}

function mayImport(importer: string, imported: string): boolean {
  const from = layerOf(importer);
  const to = layerOf(imported);
  if (from === undefined || to === undefined) return false;
  if (from.top === to.top) return to.rank <= from.rank;
  return from.top === "cmd" || to.top === "core";
}

/** Matches the text, because Bun's import scanner omits type-only imports. */
function relativeImports(source: string): string[] {
  const matches = source.matchAll(/\b(?:from|import|require)[\s(]*"(\.[^"]+\.ts)"/g);
  return [...matches].flatMap((match) => match.slice(1));
}

const read = (file: string) => readFileSync(join(ROOT, file), "utf8");

const importsOf = (file: string) =>
  relativeImports(read(file)).map((specifier) => join(dirname(file), specifier));

test("every source file is in a layer", () => {
  expect(sources.filter((file) => layerOf(file) === undefined)).toEqual([]);
});

test("every layer has source files", () => {
  const used = new Set(sources.map(layerOf));
  expect(layers.filter((layer) => !used.has(layer))).toEqual([]);
});

test("no file imports a higher layer", () => {
  const violations = sources.flatMap((file) =>
    importsOf(file)
      .filter((imported) => !mayImport(file, imported))
      .map((imported) => `${file} imports ${imported}`),
  );
  expect(violations).toEqual([]);
});

/** The interface of `isolation`. Its other modules are private. */
const CLIENT_STATE_INTERFACE = [
  "client_state",
  "connection_setup",
  "connection_state",
  "pin_reason",
  "pool_state",
].map((name) => `proxy/isolation/${name}.ts`);

test("other layers import only the interface of isolation", () => {
  const isInside = (file: string) => file.startsWith("proxy/isolation/");
  const violations = sources
    .filter((file) => !isInside(file))
    .flatMap((file) =>
      importsOf(file)
        .filter((imported) => isInside(imported) && !CLIENT_STATE_INTERFACE.includes(imported))
        .map((imported) => `${file} imports ${imported}`),
    );
  expect(violations).toEqual([]);
});

/** The modules of `isolation` share some fields, which TypeScript cannot hide from the pool. */
test("the pool uses no field of client state", () => {
  const fields = ["client_state", "connection_state"]
    .flatMap((name) => [...read(`proxy/isolation/${name}.ts`).matchAll(/^export class .*?^}/gms)])
    .flatMap(([body]) =>
      [...body.matchAll(/^ {2}(?:readonly )?(\w+)(?::| =) /gm)].map(([, name]) => name),
    );
  expect(fields).toContain("planOrigin");
  const access = new RegExp(`\\b(?:state|connection)\\??\\.(?:${fields.join("|")})\\b`);
  const pool = sources.filter((file) => file.startsWith("proxy/pool/shared/"));
  expect(pool.filter((file) => access.test(read(file)))).toEqual([]);
});

test.each([
  `import type {\n  A,\n} from "../a.ts";`,
  `export * from "../a.ts";`,
  `import "../a.ts";`,
  `await import(\n  "../a.ts"\n);`,
  `type A = import("../a.ts").A;`,
])("the check finds the import in %j", (source) => {
  expect(relativeImports(source)).toEqual(["../a.ts"]);
});

test.each([
  ["proxy/pool/a.ts", "proxy/engine/b.ts"],
  ["proxy/pool/a.ts", "proxy/unlisted/b.ts"],
  ["core/pcp/a.ts", "proxy/util/b.ts"],
  ["watchdog/a.ts", "proxy/util/b.ts"],
  ["cmd/a.ts", "tests/b.ts"],
])("the check forbids %s to import %s", (importer, imported) => {
  expect(mayImport(importer, imported)).toBe(false);
});
