/** Resolves an `external` secret for one host, and retries a login that races with a rotation. */
import { BackendRefused } from "../../../core/auth/client.ts";
import type { PgpassLogin } from "../../../core/auth/pgpass.ts";
import { resolveTls } from "../address.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "../backend.ts";
import { PasswordUnavailable } from "./unavailable.ts";

export async function withExternalPassword(
  deps: BackendDeps,
  address: BackendAddress,
  login: BackendLogin,
  signal: AbortSignal | undefined,
  open: (login: BackendLogin) => Promise<Backend>,
): Promise<Backend> {
  const isPgpool = address.tlsProfile === "peer" || address.tlsProfile === "local";
  const source = isPgpool ? undefined : deps.passwordSource;
  let candidates: AsyncGenerator<string, undefined> | undefined;
  let password: string | undefined;
  const nextPassword = async () => {
    candidates ??= source?.candidates(pgpassLoginOf(deps, address, login));
    return candidates && (await untilAborted(candidates.next(), signal)).value;
  };
  const secretFor: BackendLogin["secretFor"] = async (demand) => {
    const secret = await login.secretFor(demand);
    if (secret.kind !== "external") return secret;
    password ??= await nextPassword();
    if (password !== undefined) return { kind: "clear", password: Buffer.from(password) };
    if (secret.fallback !== undefined) return secret.fallback;
    throw new PasswordUnavailable(
      `neither backend_password_file nor pool_passwd has a password for user "${login.user}" at ${address.hostname}:${address.port}`,
    );
  };
  for (;;) {
    try {
      const backend = await open({ ...login, secretFor });
      if (password !== undefined) {
        backend.hasExternalPassword = true;
        source?.recordAccepted(pgpassLoginOf(deps, address, login), password);
      }
      return backend;
    } catch (error) {
      // PAM and LDAP report 28000 instead of 28P01.
      const isRejected = error instanceof BackendRefused && error.code?.startsWith("28");
      if (password === undefined || !isRejected) throw error;
      password = await nextPassword();
      if (password === undefined) throw error;
    }
  }
}

/** The length and the protocol version. */
const STARTUP_HEADER_SIZE = 8;

export function pgpassLoginOf(
  deps: BackendDeps,
  address: BackendAddress,
  { startup, user }: BackendLogin,
): PgpassLogin {
  const fields = Buffer.from(startup.subarray(STARTUP_HEADER_SIZE)).toString().split("\0");
  const database = fields.find((_, at) => at % 2 === 1 && fields[at - 1] === "database") || user;
  // As with libpq's hostaddr, the name takes precedence over the address.
  const host = resolveTls(deps, address)?.certificateName ?? address.hostname;
  return { host: host || deps.defaultSocketDir, port: address.port, database, user };
}

/** The server has responded, so a timeout here is not a server failure. */
function untilAborted<T>(pending: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  const { promise, reject } = Promise.withResolvers<never>();
  const abort = () => reject(new PasswordUnavailable("backend_password_command is still running"));
  signal?.addEventListener("abort", abort);
  if (signal?.aborted) abort();
  return Promise.race([pending, promise]).finally(() =>
    signal?.removeEventListener("abort", abort),
  );
}
