/**
 * The certificates and rules that the main process has read. Workers get them from it, since the files may
 * have been changed without a reload.
 */
import { HbaRules } from "../../core/auth/hba_index.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { BackendDeps } from "../backend/backend.ts";
import type { ServerTls } from "../transport/conn.ts";
import { rejectionMessage } from "../transport/tls.ts";

/** Serializable for IPC. */
export type LoadedFiles = {
  /** Without the shutdown error callback, which cannot be serialized. */
  readonly clientTls: ServerTls | undefined;
  readonly serverTls: BackendDeps["tls"];
  readonly peerTls: BackendDeps["peerTls"];
  readonly hba: Pick<HbaRules, "rules" | "identMaps"> | "broken" | undefined;
};

type LoadedDeps = {
  readonly login: Pick<LoginDeps, "tls" | "hba">;
  readonly backendDeps: Pick<BackendDeps, "tls" | "peerTls">;
};

export function exportLoadedFiles({ login, backendDeps }: LoadedDeps): LoadedFiles {
  const { hba } = login;
  return {
    clientTls: login.tls && { ...login.tls, rejectionMessage: undefined },
    serverTls: backendDeps.tls,
    peerTls: backendDeps.peerTls,
    hba: hba instanceof HbaRules ? { rules: hba.rules, identMaps: hba.identMaps } : hba,
  };
}

/** Converts them back in a worker. */
export function importLoadedFiles({ clientTls, serverTls, peerTls, hba }: LoadedFiles): LoadedDeps {
  const rules = typeof hba === "object" ? new HbaRules(hba.rules, hba.identMaps) : hba;
  return {
    login: { tls: clientTls && { ...clientTls, rejectionMessage }, hba: rules },
    backendDeps: { tls: serverTls, peerTls: peerTls },
  };
}
