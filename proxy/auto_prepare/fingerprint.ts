/** Summarizes the settings that PostgreSQL applies at parse time, and those of audit logs. */
import { parserSettings } from "../../core/sql/analysis/code_analysis.ts";
import type { Fingerprint } from "../session/statements/plan_approval.ts";

const parserNames = [...parserSettings].filter((name) => name !== "client_encoding");
export const fingerprintSettings = [...parserNames, "log_statement", "pgaudit.role", "pgaudit.log"];
const setting = (name: string): string => `pg_catalog.current_setting('${name}', true)`;

/** An SQL expression: the text of a `Fingerprint`. */
export const FINGERPRINT_SQL = `pg_catalog.concat(
  pg_catalog.hashtext(pg_catalog.concat_ws('/', ${parserNames.map(setting).join(", ")})), '/',
  ${setting("log_statement")}, '/', pg_catalog.length(${setting("pgaudit.role")}), '/', ${setting("pgaudit.log")})`;

export function parseFingerprint(text: string): Fingerprint {
  const [, logStatement, roleLength, classList = ""] = text.split("/");
  const has = (name: string) => hasAuditClass(classList, name);
  // Object audit logging follows grants, which can change at any time.
  const read = Number(roleLength) > 0 || has("read") || has("function");
  const write = read || has("write");
  const logsAll = logStatement === "all";
  const logs = { read: read || logsAll, write: write || logsAll || logStatement === "mod" };
  return { text, logs, audits: { read, write } };
}

/** In pgaudit.log, the last item that applies to a class decides. */
function hasAuditClass(list: string, name: string): boolean {
  const items = list.toLowerCase().match(/-?[a-z_]+/g) ?? [];
  const last = items.findLast((item) => ["all", name].includes(item.replace("-", "")));
  return last !== undefined && !last.startsWith("-");
}
