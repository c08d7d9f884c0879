/**
 * The certificates and rules that the main process has read. Workers get them from it, since the files may
 * have been changed without a reload.
 */
import { HbaRules } from "../../core/auth/hba_index.ts";
import type { LoginWorld } from "../auth/startup.ts";
import type { BackendWorld } from "../backend/backend.ts";
import type { ServerTls } from "../transport/conn.ts";
import { farewell } from "../transport/tls.ts";

/** Serializable for IPC. */
export type FilesInForce = {
  /** Without the shutdown error callback, which cannot be serialized. */
  readonly withClients: ServerTls | undefined;
  readonly withServers: BackendWorld["tls"];
  readonly withPeers: BackendWorld["peerTls"];
  readonly hba: Pick<HbaRules, "rules" | "identMaps"> | "broken" | undefined;
};

type InForce = {
  readonly login: Pick<LoginWorld, "tls" | "hba">;
  readonly backendWorld: Pick<BackendWorld, "tls" | "peerTls">;
};

export function filesInForce({ login, backendWorld }: InForce): FilesInForce {
  const { hba } = login;
  return {
    withClients: login.tls && { ...login.tls, farewell: undefined },
    withServers: backendWorld.tls,
    withPeers: backendWorld.peerTls,
    hba: hba instanceof HbaRules ? { rules: hba.rules, identMaps: hba.identMaps } : hba,
  };
}

/** Converts them back in a worker. */
export function inForce({ withClients, withServers, withPeers, hba }: FilesInForce): InForce {
  const rules = typeof hba === "object" ? new HbaRules(hba.rules, hba.identMaps) : hba;
  return {
    login: { tls: withClients && { ...withClients, farewell }, hba: rules },
    backendWorld: { tls: withServers, peerTls: withPeers },
  };
}
