/**
 * Loads the SQL parser, whose WebAssembly lies in node_modules. The build replaces this file by
 * proxy/parser/parser_embedded.ts, which embeds the WebAssembly by an import that Deno does not support.
 */
import { StatementParser } from "../../proxy/parser/parser.ts";

/** Takes some tens of milliseconds. */
export const loadParser = (): Promise<StatementParser> => StatementParser.load();
