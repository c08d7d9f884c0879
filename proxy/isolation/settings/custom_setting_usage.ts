/** How the clients of one pool use custom settings. */
import { isCustomName } from "../../../core/base/setting_names.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { SettingName } from "../../catalog/code_properties.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { QUERY_TIMEOUT_MS, rowUnlessRefused } from "../../server/internal_query.ts";
import { literal, SET_READ_COMMITTED } from "../../server/internal_sql.ts";
import { DefinedSettings } from "./defined_settings.ts";

/** A pool defines a setting on some connections anyway, as it grows and replaces old ones. */
const REPORTED_PER_MINUTE = 100;

export class CustomSettingUsage {
  /** Whether the SQL of any client has read one. */
  areRead = false;
  /** Those for which such SQL can tell an undefined setting from an empty one. */
  readonly unguarded = new DefinedSettings();
  /** Those that any client has defined, also through stored code. */
  readonly defined = new DefinedSettings();
  /** Reads after which a client has made one or changed its search_path, such as the lookup of a user. */
  readonly lookups = new WeakSet<StatementAnalysis>();
  /** Those that a new connection has anyway, as after ALTER DATABASE … SET. */
  predefined: readonly SettingName[] = [];
  #definitionCount = 0;
  #countedSince = Number.NEGATIVE_INFINITY;
  #isReported = false;

  /** Updates `predefined` from a connection that has run nothing yet. */
  async readPredefined(backend: Backend): Promise<void> {
    const names = this.defined.names.filter(isCustomName);
    if (names.length === 0) return;
    const tests = names.map(
      (name) => `pg_catalog.current_setting(${literal(name)}, true) IS NOT NULL`,
    );
    const sql = `${SET_READ_COMMITTED}; SELECT ${tests.join(", ")}`;
    // An extension may hide a setting from this user.
    const row = await rowUnlessRefused(queryRows(backend, sql, QUERY_TIMEOUT_MS));
    this.predefined = names.filter((_, at) => row?.[at] === "t");
  }

  /** A new client has defined a setting on a connection that lacked it. Returns true once, if that is frequent. */
  onFirstDefinition(now: number): boolean {
    if (now - this.#countedSince > 60_000) [this.#definitionCount, this.#countedSince] = [0, now];
    if (this.#isReported || ++this.#definitionCount < REPORTED_PER_MINUTE) return false;
    this.#isReported = true;
    return true;
  }
}
