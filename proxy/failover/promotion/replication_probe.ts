/** Tests a replication connection from a server's own host, with its address and credential files. */

import { randomUUID } from "node:crypto";
import { type Conninfo, formatConninfo } from "../../../core/failover/servers/conninfo.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";

const PROBE_OPTIONS = {
  replication: "true",
  // As in a walreceiver, whose password file entry has this database.
  dbname: "replication",
  connect_timeout: "5",
  // The standby's own name would appear twice in pg_stat_replication.
  application_name: "pgpool_probe",
  // The target may not have been promoted yet.
  target_session_attrs: "any",
};
const PASSWORD_SETTING = "pgpool.probe_password";
const PSQL_CONNECTION_FAILED = 2;

/** Returns the connection error. Undefined on success, or if psql cannot be run. Leaves session state. */
export async function probeReplication(
  backend: Backend,
  conninfo: Conninfo,
): Promise<string | undefined> {
  // Command lines are public, and libpq has no environment variable for this secret.
  if (conninfo.has("sslpassword")) return undefined;
  const options = new Map([...conninfo, ...Object.entries(PROBE_OPTIONS)]);
  options.delete("password");
  const [[psql = ""] = []] = await queryRows(
    backend,
    "SELECT setting || '/psql' FROM pg_catalog.pg_config WHERE name = 'BINDIR'",
  );
  // Base backups and pg_rewind skip files with this prefix.
  const file = `pgsql_tmp_pgpool_${randomUUID()}`;
  const script = [
    // A postmaster with process ID 1 would take the end of an orphaned psql for a crash.
    "trap : INT TERM",
    // Without -r, read removes COPY's backslash escapes.
    "IFS= read password",
    'test -z "$password" || export PGPASSWORD="$password"',
    `${shellQuote(psql)} -Xw -c IDENTIFY_SYSTEM -d ${shellQuote(formatConninfo(options))} > ${file} 2>&1`,
    `test $? = ${PSQL_CONNECTION_FAILED} || rm ${file}`,
  ];
  // A bound value stays out of the server log, pg_stat_activity and pg_stat_statements.
  await queryRows(backend, "SET log_parameter_max_length = 0");
  const store = `SELECT pg_catalog.set_config('${PASSWORD_SETTING}', $1, false) IS NULL`;
  await queryRows(backend, store, undefined, [conninfo.get("password") ?? ""]);
  await runProgram(backend, script.join("; "), `pg_catalog.current_setting('${PASSWORD_SETTING}')`);
  const read = `SELECT pg_catalog.pg_read_file('${file}', 0, 4096, true)`;
  const [[error] = []] = await queryRows(backend, read);
  if (error !== undefined) await runProgram(backend, `rm ${file}`, "WHERE false");
  return error?.trim().replace(/\s+/g, " ");
}

/** `input` is the select list for its standard input. */
const runProgram = (backend: Backend, command: string, input: string) =>
  queryRows(backend, `COPY (SELECT ${input}) TO PROGRAM ${literal(command)}`);

const shellQuote = (text: string): string => `'${text.replaceAll("'", "'\\''")}'`;
