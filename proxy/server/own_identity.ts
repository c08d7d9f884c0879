/** The ways, other than a password, in which a server can tell pgpool from other local processes. */
import { readFile, realpath, stat } from "node:fs/promises";
import { dirname } from "node:path";
import { type Config, isUsed } from "../../core/config/schema.ts";

/** Whether any server can recognize pgpool by a certificate or by its operating system user. */
export async function hasOwnIdentity({ backends }: Config): Promise<boolean> {
  const isIdentified = backends
    .filter(isUsed)
    .some(({ hostname, tls }) => isSocket(hostname) || tls.sslcert !== "");
  return isIdentified || (await runsIdentServer());
}

export const isSocket = (hostname: string): boolean => hostname === "" || hostname.startsWith("/");

/** Port 113 in the state LISTEN. */
const IDENT_LISTENER = /^ *\d+: [0-9A-F]+:0071 \S+ 0A /m;

/** The kernel lists every socket of the host, which is too slow for each login. */
const IDENT_CHECK_TTL_MS = 1000;
let identCheck: { readonly startedAt: number; readonly result: Promise<boolean> } | undefined;

/** `ident` authentication needs an ident server on this host. */
export function runsIdentServer(): Promise<boolean> {
  const now = performance.now();
  if (identCheck === undefined || now - identCheck.startedAt >= IDENT_CHECK_TTL_MS) {
    const tables = Promise.all(["/proc/net/tcp", "/proc/net/tcp6"].map(readIfPresent));
    const result = tables.then((texts) => texts.some((text) => IDENT_LISTENER.test(text)));
    identCheck = { startedAt: now, result };
  }
  return identCheck.result;
}

/** Undefined for a user of a directory service. Bun's `os.userInfo()` would return $USER. */
export async function osUserName(): Promise<string | undefined> {
  const entries = (await readIfPresent("/etc/passwd")).split("\n").map((line) => line.split(":"));
  return entries.find(([, , uid]) => uid === String(process.geteuid?.()))?.[0];
}

const OTHERS_WRITE = 0o002;
const OTHERS_SEARCH = 0o001;

/** Whether every operating system user may connect to the Unix socket. */
export async function isPublicSocket(path: string): Promise<boolean> {
  if (((await stat(path)).mode & OTHERS_WRITE) === 0) return false;
  for (let at = await realpath(dirname(path)); at !== "/"; at = dirname(at))
    if (((await stat(at)).mode & OTHERS_SEARCH) === 0) return false;
  return true;
}

const readIfPresent = (path: string): Promise<string> => readFile(path, "utf8").catch(() => "");
