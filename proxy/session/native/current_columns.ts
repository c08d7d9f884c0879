/**
 * Above READ COMMITTED, catalog queries see the transaction's snapshot but writes use the current
 * schema. The columns of a table altered since the snapshot are therefore read on a separate
 * connection.
 */

import { columnsSql } from "../../../core/sql/rewrite/table_columns.ts";
import {
  changedSinceSnapshotSql,
  holdsExclusiveLockSql,
} from "../../../core/sql/rewrite/table_version.ts";
import type { WrittenTable } from "../../../core/sql/rewrite/written_table.ts";
import { convertNames, inHex } from "../../../core/sql/syntax/any_encoding.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import { selectWithoutJit } from "../../../core/sql/syntax/without_jit.ts";
import { errorResponse } from "../../../core/wire/backend.ts";
import type { CatalogLookup } from "../../routing/catalog_lookups.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup, Row } from "./replica_group.ts";
import type { ReplicaGroupHost, Script, Values } from "./scripts.ts";

/** These settings affect name resolution and how the server prints column definitions. */
const settings = ["search_path", "DateStyle", "IntervalStyle", "client_encoding", "role"];

const settingsSql = settings
  .map((name) => inHex(name === "role" ? "CURRENT_USER" : `pg_catalog.current_setting('${name}')`))
  .join(", ");

/**
 * Selects these settings if the table has changed, else an empty string. Also empty if this
 * transaction may have created or altered the table, which another connection would not see.
 */
function settingsIfChangedSql(table: WrittenTable, hasRunDdl: boolean): string {
  const unlessLockedHere = hasRunDdl ? ` AND NOT ${holdsExclusiveLockSql(table)}` : "";
  return `SELECT CASE WHEN ${changedSinceSnapshotSql(table)}${unlessLockedHere} THEN pg_catalog.concat_ws(',', ${settingsSql}) ELSE '' END`;
}

function restoringSql(reported: string): string {
  const values = reported.split(",");
  const calls = settings.map((name, at) => {
    const bytes = `pg_catalog.decode(${literal(values[at] ?? "")}, 'hex')`;
    const value = `pg_catalog.convert_from(${bytes}, pg_catalog.getdatabaseencoding())`;
    return `pg_catalog.set_config('${name}', ${value}, false) IS NULL`;
  });
  return `SELECT ${calls.join(", ")}`;
}

const serializationFailure = ({ message }: Error): Uint8Array =>
  errorResponse({
    severity: "ERROR",
    code: "40001",
    message: "could not serialize access due to a concurrent change of the table's definition",
    detail: `pgpool could not read the current columns on another connection: ${message}`,
    hint: "The transaction might succeed if retried.",
  });

export class CurrentColumns {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  /** Whether a query on the separate connection is pending. */
  isAwaited = false;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup) {
    this.#host = host;
    this.#group = group;
  }

  /**
   * Returns the lookup results with the current columns substituted; undefined if the main node is
   * lost.
   */
  *refresh(
    main: Replica,
    lookups: readonly CatalogLookup[],
    values: Values,
  ): Script<Row | undefined> {
    const { encoding, catalog } = this.#host.router;
    const current = [...values];
    for (const [at, lookup] of lookups.entries()) {
      if (lookup.kind !== "columns") continue;
      if (main.lost) return undefined;
      const sql = settingsIfChangedSql(lookup.relation, catalog.visibility.ranDdl);
      const changed = yield* this.#group.queryRow(main, convertNames(encoding, sql));
      if (changed === undefined || changed.error !== undefined) return changed;
      const reported = changed.values?.[0];
      if (!reported) continue;
      const columns = yield* this.#queryOutOfBand(main, lookup.relation, restoringSql(reported));
      if (main.lost) return undefined;
      if (columns instanceof Error) {
        // The other connection may be the first to notice that the server is gone.
        if ((yield* this.#group.queryRow(main, "SELECT 1")) === undefined) return undefined;
        return { values: undefined, error: serializationFailure(columns) };
      }
      current[at] = columns;
    }
    return { values: current, error: undefined };
  }

  /** The result is hex-encoded to preserve the bytes that the session's connection would return. */
  *#queryOutOfBand(main: Replica, table: WrittenTable, setupSql: string): Script<string | Error> {
    const { router, replication } = this.#host;
    // The session itself may hold a lock on the table, or make another client wait for one.
    const columnsQuery = convertNames(router.encoding, columnsSql(table, router.encoding, false));
    const sql = selectWithoutJit([
      `pg_catalog.encode(pg_catalog.convert_to((${columnsQuery}), pg_catalog.pg_client_encoding()), 'hex')`,
    ]);
    let outcome: string | Error = "";
    this.isAwaited = true;
    void replication.queryOnNewConnection(main, setupSql, sql).then((hex) => {
      const bytes = hex instanceof Error ? hex : Buffer.from(hex, "hex");
      outcome = bytes instanceof Error ? bytes : router.decodeSql(bytes, 0, bytes.length);
      this.isAwaited = false;
      this.#host.wake();
    });
    yield "columns";
    // A node may have been lost meanwhile, which must leave the cluster before the others get the write.
    yield "responses";
    return outcome;
  }
}
