/** Warns about malformed entries in pcp.conf. */

import { linesOf } from "../auth/pool_passwd.ts";
import type { ConfigMessage } from "../config/conf_file.ts";

/** A file may have thousands of bad lines. */
const WARNINGS_MAX = 20;

export function pcpConfWarnings(path: string, file: Uint8Array): readonly ConfigMessage[] {
  const warnings: ConfigMessage[] = [];
  for (const [at, line] of linesOf(file).entries()) {
    const message = lineWarning(line);
    if (message === undefined) continue;
    const context = `line ${at + 1} of configuration file "${path}"`;
    const hint = 'The form is user:hash, and "pg_md5 PASSWORD" prints the hash.';
    warnings.push({ severity: "WARNING", message, hint, context });
    if (warnings.length === WARNINGS_MAX) break;
  }
  return warnings;
}

/** Never quotes the line, which may contain a password. */
function lineWarning(line: string): string | undefined {
  if (line === "" || line.startsWith("#")) return undefined;
  const colon = line.indexOf(":");
  if (colon < 1) return "missing user name in pcp.conf";
  const hash = line.slice(colon + 1).trimEnd();
  if (/^[0-9a-f]{32}$/.test(hash)) return undefined;
  if (/^md5[0-9a-f]{32}$/.test(hash)) return "the hash in pcp.conf has the pool_passwd format";
  return "invalid password hash in pcp.conf";
}
