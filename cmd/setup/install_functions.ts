/**
 * `pgpool install-functions` creates the online recovery functions on the primary, without the C
 * library of the pgpool_recovery extension.
 */

import { existsSync } from "node:fs";
import { refuseUnsupportedVariables } from "../../core/config/libpq_security.ts";
import {
  recoveryExtensionSql,
  recoveryFunctionsSql,
} from "../../core/failover/recovery/recovery_functions.ts";
import { findAccountSync } from "../cli/account.ts";
import { CommandFailure } from "../cli/failure.ts";
import { type Command, defineCommand } from "../cli/options.ts";
import { SqlClient, type SqlLogin, type SqlTarget } from "../cli/sql_client.ts";
import { tlsFromEnvironment } from "../cli/sql_tls.ts";

const flags = {
  host: { short: "h", arg: "HOST", brief: "host or socket directory of the primary" },
  port: { short: "p", arg: "PORT", brief: "port of the primary (default: 5432)" },
  username: { short: "U", arg: "NAME", brief: "superuser name (default: current user)" },
  print: { brief: "print the SQL instead of running it" },
  help: { short: "?", brief: "print this help" },
} as const;

export const installFunctionsCommand: Command<typeof flags> = defineCommand({
  name: "install-functions",
  brief: "create the SQL functions for online recovery",
  usage: ["[-h HOST] [-p PORT] [-U NAME] [DATABASE]...", "--print"],
  flags,
  notes: `Creates pgpool_recovery, pgpool_remote_start, pgpool_pgctl and pgpool_switch_xlog in the public
schema of each DATABASE (default: postgres, and template1 for Pgpool-II before 4.7). No C library is
needed. Run it on the primary, and again after an upgrade. Databases with the pgpool_recovery
extension are skipped.
Environment, as in libpq: PGHOST, PGPORT, PGUSER, PGPASSWORD, PGSSLMODE, PGSSLROOTCERT, PGSSLCRL,
PGSSLCERT, PGSSLKEY.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 1 },
  async run(values, databases, call) {
    if (values.print) {
      call.out(recoveryFunctionsSql);
      return 0;
    }
    const { PGHOST, PGPORT, PGUSER, PGPASSWORD } = process.env;
    const port = portOf(values.port ?? PGPORT ?? "5432");
    const target = targetOf(values.host ?? PGHOST ?? "localhost", port);
    const user = values.username || PGUSER || findAccountSync()?.name;
    if (user === undefined) {
      throw new CommandFailure("could not look up the name of the operating system user", {
        hint: "Specify a user with -U or PGUSER.",
        exitCode: 1,
      });
    }
    for (const database of databases.length > 0 ? databases : ["postgres", "template1"]) {
      const done = await installFunctions(target, { user, database, password: PGPASSWORD });
      call.out(`${database}: ${texts[done]}\n`);
    }
    return 0;
  },
});

const texts = {
  installed: "functions installed",
  extension: "has the extension pgpool_recovery, skipped",
} as const;

/** Creates the functions in one transaction. */
async function installFunctions(
  target: SqlTarget,
  login: SqlLogin,
): Promise<"installed" | "extension"> {
  const sql = await SqlClient.connect(target, { applicationName: "pgpool", ...login });
  try {
    if ((await sql.query(recoveryExtensionSql)).rows.length > 0) return "extension";
    await sql.query(`BEGIN;\n${recoveryFunctionsSql}\nCOMMIT`);
    return "installed";
  } finally {
    sql.close();
  }
}

function portOf(text: string): number {
  const port = Number(text);
  if (Number.isInteger(port) && port > 0 && port < 65536) return port;
  throw new CommandFailure(`invalid port number "${text}"`, { exitCode: 1 });
}

function targetOf(host: string, port: number): SqlTarget {
  const tls = host.startsWith("/") ? undefined : tlsFromEnvironment(process.env);
  refuseUnsupportedVariables(process.env, {
    isUnixSocket: tls === undefined,
    hasCa: tls !== undefined && (tls.rootCert === "system" || existsSync(tls.rootCert)),
    hasClientCertificate: tls !== undefined && existsSync(tls.cert),
  });
  const { PGCHANNELBINDING } = process.env;
  if (PGCHANNELBINDING === "require") {
    throw new CommandFailure("this command does not support PGCHANNELBINDING=require", {
      hint: "Unset it; PGSSLMODE=verify-full authenticates the server.",
      exitCode: 1,
    });
  }
  return tls === undefined ? { path: `${host}/.s.PGSQL.${port}` } : { host, port, tls };
}
