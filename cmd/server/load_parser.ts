/**
 * Loads the SQL parser's WebAssembly from node_modules. The build substitutes
 * proxy/parser/parser_embedded.ts, which embeds it with an import that Deno does not support.
 */
import { StatementParser } from "../../proxy/parser/parser.ts";

/** Takes some tens of milliseconds. */
export const loadParser = (): Promise<StatementParser> => StatementParser.load();
