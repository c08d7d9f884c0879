/**
 * The parser for the compiled binary, which contains the WebAssembly. Deno does not support `type: "file"`,
 * so only the binary's entry point imports this file.
 */

import wasmPath from "libpg-query/wasm/libpg-query.wasm" with { type: "file" };
import { StatementParser } from "./parser.ts";

export const loadEmbeddedParser = (): Promise<StatementParser> =>
  StatementParser.load({ wasmPath });
