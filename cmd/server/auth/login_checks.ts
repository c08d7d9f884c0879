/** External authentication methods: peer, ident, LDAP and PAM. */
import { decodeUtf8 } from "../../../core/auth/bytes.ts";
import type { HbaOptions } from "../../../core/auth/hba_options.ts";
import { defaultPamService, type PamQuestion } from "../../../core/auth/pam.ts";
import { askIdent } from "../../../proxy/auth/ident.ts";
import { askLdap } from "../../../proxy/auth/ldap.ts";
import type { PamHelpers } from "../../../proxy/auth/pam/helpers.ts";
import type { LoginChecks, PasswordLogin } from "../../../proxy/auth/rule.ts";
import type { PeerAddress, Transport } from "../../../proxy/transport/conn.ts";
import { findAccount } from "../../cli/account.ts";
import { resolveHostQuestion } from "../process/host_questions.ts";

export function loginChecksOf(
  transport: Transport,
  settings: {
    readonly port: number;
    /** CA certificates for LDAP servers. */
    readonly ca: string | undefined;
    readonly pam: PamHelpers;
    readonly loginLimitMs: number;
  },
): LoginChecks {
  const limitMs = settings.loginLimitMs || HELPER_LIMIT_MS;
  return {
    async systemUserOf({ peer, peerAccountId }) {
      if (peer.kind === "tcp") return await askIdent(transport, peer, settings.port);
      if (peerAccountId === undefined) {
        throw new Error(
          `with transport = ${transport.name} nobody knows who is at the other end of a socket`,
        );
      }
      const account = await findAccount(peerAccountId, limitMs);
      if (account === undefined) throw new Error(`user id ${peerAccountId} has no name here`);
      return account.name;
    },
    async checkPassword({ method, options }, { peer }, login) {
      if (method === "pam") {
        const question = await pamQuestion(options, peer, login);
        return await settings.pam.ask(question, limitMs);
      }
      const password = decodeUtf8(login.password);
      if (password === undefined) throw new Error("the password is not UTF-8");
      await askLdap({ options, user: login.user, password, ca: settings.ca });
    },
  };
}

/** Used if `authentication_timeout` is disabled. */
const HELPER_LIMIT_MS = 60_000;

async function pamQuestion(
  options: HbaOptions,
  peer: PeerAddress,
  { user, password }: PasswordLogin,
): Promise<PamQuestion> {
  if (password.length === 0) throw new Error("the client gave an empty password");
  let host = peer.kind === "tcp" ? peer.host : undefined;
  if (host !== undefined && options.get("pam_use_hostname") === "1") {
    const [name] = await resolveHostQuestion({ kind: "reverse_lookup", address: host });
    host = name ?? host;
  }
  const service = options.get("pamservice") || defaultPamService;
  return { service, user, password: password.toBase64(), host };
}
