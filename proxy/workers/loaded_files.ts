/**
 * The certificates and rules that the main process has read. Workers get them from it, since the files may
 * have been changed without a reload.
 */
import { HbaRules } from "../../core/auth/hba_index.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { OutgoingTls } from "../server/address.ts";
import type { ServerTls } from "../transport/conn.ts";
import { rejectionMessage } from "../transport/tls.ts";

/** Serializable for IPC. */
export type LoadedFiles = {
  readonly tls: {
    /** Without `rejectionMessage`, which cannot be serialized. */
    readonly frontendTls: ServerTls | undefined;
    readonly backendTls: OutgoingTls["tls"];
    readonly tlsProfiles: OutgoingTls["tlsProfiles"];
    readonly peerTls: OutgoingTls["peerTls"];
    readonly tlsBeforeRenewal: OutgoingTls["tlsBeforeRenewal"];
  };
  readonly hba: Pick<HbaRules, "rules" | "identMaps"> | "broken" | undefined;
};

type LoadedDeps = {
  readonly login: Pick<LoginDeps, "tls" | "hba">;
  readonly backendDeps: OutgoingTls;
};

export function exportLoadedFiles({ login, backendDeps }: LoadedDeps): LoadedFiles {
  const { hba } = login;
  const { tls: backendTls, tlsProfiles, peerTls, tlsBeforeRenewal } = backendDeps;
  const frontendTls = login.tls && { ...login.tls, rejectionMessage: undefined };
  return {
    tls: { frontendTls, backendTls, tlsProfiles, peerTls, tlsBeforeRenewal },
    hba: hba instanceof HbaRules ? { rules: hba.rules, identMaps: hba.identMaps } : hba,
  };
}

/** Converts them back in a worker. */
export function importLoadedFiles({
  tls,
  hba,
}: LoadedFiles): Pick<LoadedFiles, "tls"> & Pick<LoginDeps, "hba"> {
  return {
    tls: { ...tls, frontendTls: tls.frontendTls && { ...tls.frontendTls, rejectionMessage } },
    hba: typeof hba === "object" ? new HbaRules(hba.rules, hba.identMaps) : hba,
  };
}
