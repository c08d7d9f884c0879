/**
 * PostgreSQL's own grammar: libpg_query as WebAssembly. Its raw calls are used, since the package's
 * wrapper makes much garbage.
 */

import { readFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import createModule, {
  type InstantiateWasm,
  type PgQueryModule,
} from "libpg-query/wasm/libpg-query.js";
import type { ParseOutcome } from "../core/sql/facts.ts";
import { withLessMemory } from "./wasm_memory.ts";

/** `wasmPath`: where libpg-query.wasm is; by default in the installed package. */
export async function compileGrammar(wasmPath = defaultWasmPath()): Promise<WebAssembly.Module> {
  return await WebAssembly.compile(withLessMemory(await readFile(wasmPath)));
}

/** Not where the bundler ran: a compiled binary passes the path of its embedded copy. */
function defaultWasmPath(): string {
  return fileURLToPath(import.meta.resolve("libpg-query/wasm/libpg-query.wasm"));
}

const encoder = new TextEncoder();

/**
 * A byte that is not UTF-8 is a lone surrogate in a text (core/wire/text.ts). The parser gets a character for private
 * use in its place, which has three bytes as U+FFFD has.
 */
const escapedBytes = /[\udc80-\udcff]/gu;
const standIns = /[\uf780-\uf7ff]/g;
const TO_STAND_IN = 0xf780 - 0xdc80;
const shiftedBy = (distance: number) => (character: string) =>
  String.fromCharCode(character.charCodeAt(0) + distance);
/** The names of prepared statements and cursors in a tree. Messages of the protocol use the same names. */
const sharedNames =
  /"(?:(?:Prepare|Execute|Deallocate)Stmt":\{"name|portalname)":"(?:[^"\\]|\\.)*"/g;

/** Gives these names their bytes back. All other texts of the tree get U+FFFD. */
const withoutStandIns = (json: string): string =>
  json
    .replace(sharedNames, (name) => name.replace(standIns, shiftedBy(-TO_STAND_IN)))
    .replace(standIns, "\ufffd");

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
    const hasStandIns = !sql.isWellFormed() && sql.search(standIns) < 0;
    const given = hasStandIns ? sql.replace(escapedBytes, shiftedBy(TO_STAND_IN)) : sql;
    const bytes = encoder.encode(given); // `encodeInto` slows the processor down: see core/wire/bytes.ts
    const text = wasm._malloc(bytes.length + 1);
    if (text === 0) throw new Error("libpg_query is out of memory");
    wasm.HEAPU8.set(bytes, text);
    wasm.HEAPU8[text + bytes.length] = 0;
    const result = wasm._wasm_parse_query_raw(text);
    try {
      return result === 0
        ? { kind: "error", message: "no result" }
        : this.#read(result, hasStandIns);
    } finally {
      wasm._free(text);
      if (result !== 0) wasm._wasm_free_parse_result(result);
    }
  }

  /** `result` points to { char *tree; char *stderr; PgQueryError *error }. */
  #read(result: number, hasStandIns: boolean): ParseOutcome {
    const wasm = this.#wasm;
    const tree = wasm.getValue(result, "i32");
    const error = wasm.getValue(result + 8, "i32");
    if (error !== 0) {
      const message = wasm.getValue(error, "i32");
      return { kind: "error", message: message === 0 ? "" : wasm.UTF8ToString(message) };
    }
    if (tree === 0) return { kind: "error", message: "no tree" };
    const json = wasm.UTF8ToString(tree);
    return { kind: "tree", tree: JSON.parse(hasStandIns ? withoutStandIns(json) : json) };
  }
}
