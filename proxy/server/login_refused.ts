/** Errors from a healthy server that rejects a new pool connection. */
import { BackendRefused } from "../../core/auth/client.ts";
import { AuthenticationFailed } from "../../core/base/errors.ts";
import { BackendTlsFailed } from "./backend_tls.ts";
import { PasswordUnavailable } from "./passwords/unavailable.ts";

const TOO_MANY_CONNECTIONS = "53300";
const INVALID_AUTHORIZATION = "28000";
const INVALID_PASSWORD = "28P01";

export const isTooManyConnections = (error: unknown): boolean =>
  error instanceof BackendRefused && error.code === TOO_MANY_CONNECTIONS;

/**
 * Whether only an administrator can fix the cause: a password, pg_hba.conf, a missing role or
 * database.
 */
export const isDenied = (error: unknown): error is AuthenticationFailed =>
  error instanceof BackendRefused ? !error.isTemporary : error instanceof AuthenticationFailed;

/** Terminates a session whose primary rejects all new connections. */
export function sessionDenied(error: AuthenticationFailed): AuthenticationFailed {
  if (error instanceof BackendTlsFailed || error instanceof PasswordUnavailable) return error;
  const isFromServer = error instanceof BackendRefused;
  return new AuthenticationFailed("the server no longer accepts the login of this session", {
    sqlstate: (isFromServer ? error.code : undefined) ?? INVALID_PASSWORD,
    detail: isFromServer ? error.detail : "The password has changed since the last login.",
    hint: "Connect again.",
  });
}

/** The primary rejected the session's settings, as when its role was dropped. */
export const settingsDenied = (error: BackendRefused): AuthenticationFailed =>
  new AuthenticationFailed("the server no longer accepts a setting of this session", {
    sqlstate: error.code ?? INVALID_AUTHORIZATION,
    detail: error.detail,
    hint: "Connect again.",
  });

export const noPassword = (): AuthenticationFailed =>
  new AuthenticationFailed("failed to authenticate with backend", {
    detail: "The server now requires a password, but the last login used none.",
  });
