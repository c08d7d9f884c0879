/**
 * A read of the catalogs is a generator of queries, so that it can run in the background, or on a
 * client's connection between the client's messages.
 */
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { selectWithoutJit } from "../../core/sql/syntax/without_jit.ts";
import { scheduleImmediate } from "../transport/immediate.ts";

/** Yields a query and receives its only value, or yields `PAUSE` between steps that use the CPU. */
export type CatalogRead<Result> = Generator<string | typeof PAUSE, Result, string>;
export const PAUSE = undefined;

/** Runs a query and returns its only value. */
export type CatalogQuery = (sql: string) => Promise<string>;

const pause = () => new Promise<string>((resolve) => scheduleImmediate(() => resolve("")));

export async function runRead<Result>(
  read: CatalogRead<Result>,
  query: CatalogQuery,
): Promise<Result> {
  try {
    for (let step = read.next(); ;) {
      if (step.done) return step.value;
      step = read.next(await (step.value === PAUSE ? pause() : query(step.value)));
    }
  } finally {
    read.return(undefined as Result);
  }
}

/** The server cannot convert these encodings. */
const resultEncoding = `CASE WHEN getdatabaseencoding() IN ('SQL_ASCII', 'MULE_INTERNAL')
  THEN getdatabaseencoding() ELSE 'UTF8' END`;

/** Runs a query for one JSON value. Base64 makes the result independent of the client encoding. */
export function* queryJson<Json>(sql: string): CatalogRead<Json> {
  // JIT compilation would cost more than it saves.
  const value = yield selectWithoutJit([
    `encode(convert_to((${sql})::text, ${resultEncoding}), 'base64')`,
  ]);
  return JSON.parse(Buffer.from(value, "base64").toString());
}

/** Keeps user-defined objects from shadowing built-in ones. */
const SEARCH_PATH = "pg_catalog, pg_temp";

/**
 * The query string for a connection outside a transaction. A standby runs no statement while
 * `serializable` is the default.
 */
export const inOwnTransaction = (sql: string, timeoutMs: number): string =>
  `SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL search_path = ${SEARCH_PATH};
  SET LOCAL statement_timeout = ${timeoutMs}; ${sql}`;

const searchPath = "pg_catalog.current_setting('search_path')";
/** The client's encoding may lack characters of the value, so it is not returned. */
const setSearchPath = (value: string): string =>
  `SELECT pg_catalog.set_config('search_path', ${value}, true) IS NULL`;

/**
 * The statements before and after a query in a client's transaction. Meanwhile the client's
 * search_path is saved in the name of a schema that does not exist, which leaves no other state.
 */
export const aroundQuery = {
  before: setSearchPath(`pg_catalog.concat('${SEARCH_PATH}, saved_', ${inHex(searchPath)})`),
  after: setSearchPath(
    `convert_from(decode(split_part(${searchPath}, 'saved_', 2), 'hex'), getdatabaseencoding())`,
  ),
} as const;
