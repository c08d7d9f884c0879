/** External authentication methods: peer, ident, LDAP and PAM. */
import { decodeUtf8 } from "../../../core/auth/bytes.ts";
import type { HbaOptions } from "../../../core/auth/hba_options.ts";
import { defaultPamService, type PamRequest } from "../../../core/auth/pam.ts";
import { queryIdent } from "../../../proxy/auth/ident.ts";
import { authenticateLdap } from "../../../proxy/auth/ldap.ts";
import type { PamHelpers } from "../../../proxy/auth/pam/helpers.ts";
import type { LoginChecks, PasswordLogin } from "../../../proxy/auth/rule.ts";
import type { PeerAddress, Transport } from "../../../proxy/transport/conn.ts";
import { findAccount } from "../../cli/account.ts";
import { lookupHost } from "../process/host_lookup.ts";

export function loginChecksOf(
  transport: Transport,
  settings: {
    readonly port: number;
    /** CA certificates for LDAP servers. */
    readonly ca: string | undefined;
    readonly pam: PamHelpers;
    readonly loginTimeoutMs: number;
  },
): LoginChecks {
  const timeoutMs = settings.loginTimeoutMs || HELPER_TIMEOUT_MS;
  return {
    async systemUserOf({ peer, peerUid }) {
      if (peer.kind === "tcp") return await queryIdent(transport, peer, settings.port);
      if (peerUid === undefined) {
        throw new Error(`transport = ${transport.name} does not support peer credentials`);
      }
      const account = await findAccount(peerUid, timeoutMs);
      if (account === undefined) throw new Error(`could not look up local user ID ${peerUid}`);
      return account.name;
    },
    async checkPassword({ method, options }, { peer }, login) {
      if (method === "pam") {
        const request = await pamRequest(options, peer, login);
        return await settings.pam.authenticate(request, timeoutMs);
      }
      const password = decodeUtf8(login.password);
      if (password === undefined) throw new Error("the password is not UTF-8");
      await authenticateLdap({ options, user: login.user, password, ca: settings.ca });
    },
  };
}

/** Used if `authentication_timeout` is disabled. */
const HELPER_TIMEOUT_MS = 60_000;

async function pamRequest(
  options: HbaOptions,
  peer: PeerAddress,
  { user, password }: PasswordLogin,
): Promise<PamRequest> {
  if (password.length === 0) throw new Error("the client gave an empty password");
  let host = peer.kind === "tcp" ? peer.host : undefined;
  if (host !== undefined && options.get("pam_use_hostname") === "1") {
    const [name] = await lookupHost({ kind: "reverse_lookup", address: host });
    host = name ?? host;
  }
  const service = options.get("pamservice") || defaultPamService;
  return { service, user, password: password.toBase64(), host };
}
