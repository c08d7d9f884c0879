/**
 * PostgreSQL's parser: libpg_query as WebAssembly. Uses the raw exports, since the package's
 * wrapper allocates heavily.
 */

import { readFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import createModule, {
  type InstantiateWasm,
  type PgQueryModule,
} from "libpg-query/wasm/libpg-query.js";
import type { ParseOutcome } from "../../core/sql/analysis/analyze.ts";
import { withNames, withPlaceholders } from "../../core/sql/syntax/escaped_names.ts";

/** `wasmPath`: where libpg-query.wasm is; by default in the installed package. */
export async function compileGrammar(wasmPath = defaultWasmPath()): Promise<WebAssembly.Module> {
  return await WebAssembly.compile(await readFile(wasmPath));
}

/** Not valid in the compiled binary, which passes the path of its embedded copy. */
function defaultWasmPath(): string {
  return fileURLToPath(import.meta.resolve("libpg-query/wasm/libpg-query.wasm"));
}

const encoder = new TextEncoder();

export class Grammar {
  readonly #wasm: PgQueryModule;

  private constructor(wasm: PgQueryModule) {
    this.#wasm = wasm;
  }

  static async instantiate(compiled: WebAssembly.Module): Promise<Grammar> {
    const wasm = await new Promise<PgQueryModule>((resolve, reject) => {
      // The module's own promise never settles when instantiation fails, hence the outer one.
      const instantiateWasm: InstantiateWasm = (imports, receive) => {
        WebAssembly.instantiate(compiled, imports).then(receive).catch(reject);
        return {};
      };
      createModule({ instantiateWasm }).then(resolve, reject);
    });
    return new Grammar(wasm);
  }

  /** Throws when the instance can no longer be trusted. */
  parse(sql: string): ParseOutcome {
    const wasm = this.#wasm;
    const replaced = sql.isWellFormed() ? undefined : withPlaceholders(sql);
    const given = replaced?.text ?? sql;
    const bytes = encoder.encode(given); // `encodeInto` throttles the CPU: see core/wire/bytes.ts
    const text = wasm._malloc(bytes.length + 1);
    if (text === 0) throw new Error("libpg_query is out of memory");
    wasm.HEAPU8.set(bytes, text);
    wasm.HEAPU8[text + bytes.length] = 0;
    const result = wasm._wasm_parse_query_raw(text);
    try {
      return result === 0
        ? { kind: "error", message: "no result" }
        : this.#read(result, replaced?.names);
    } finally {
      wasm._free(text);
      if (result !== 0) wasm._wasm_free_parse_result(result);
    }
  }

  /** `result` points to { char *tree; char *stderr; PgQueryError *error }. */
  #read(result: number, names: readonly string[] | undefined): ParseOutcome {
    const wasm = this.#wasm;
    const tree = wasm.getValue(result, "i32");
    const error = wasm.getValue(result + 8, "i32");
    if (error !== 0) {
      const message = wasm.getValue(error, "i32");
      return { kind: "error", message: message === 0 ? "" : wasm.UTF8ToString(message) };
    }
    if (tree === 0) return { kind: "error", message: "no tree" };
    const json = wasm.UTF8ToString(tree);
    return { kind: "tree", tree: JSON.parse(names === undefined ? json : withNames(json, names)) };
  }
}
