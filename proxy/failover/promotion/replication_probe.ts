/** Tests a replication connection from a server's own host, with its address and credential files. */

import { randomUUID } from "node:crypto";
import { type Conninfo, formatConninfo } from "../../../core/failover/servers/conninfo.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { runProgram } from "./switchover_queries.ts";

/** As in a walreceiver, whose password file entry has the database "replication". */
const PROBE_OPTIONS = { replication: "true", dbname: "replication", connect_timeout: "5" };
const PSQL_CONNECTION_FAILED = 2;

/** Returns the connection error. Undefined on success, or if psql cannot be run. */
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
    // Without -r, read removes COPY's backslash escapes.
    "IFS= read password",
    'test -z "$password" || export PGPASSWORD="$password"',
    `${shellQuote(psql)} -Xw -c IDENTIFY_SYSTEM -d ${shellQuote(formatConninfo(options))} > ${file} 2>&1`,
    `test $? = ${PSQL_CONNECTION_FAILED} || rm ${file}`,
  ];
  await runProgram(backend, script.join("; "), conninfo.get("password"));
  const read = `SELECT pg_catalog.pg_read_file('${file}', 0, 4096, true)`;
  const [[error] = []] = await queryRows(backend, read);
  if (error !== undefined) await runProgram(backend, `rm ${file}`);
  return error?.trim().replace(/\s+/g, " ");
}

const shellQuote = (text: string): string => `'${text.replaceAll("'", "'\\''")}'`;
