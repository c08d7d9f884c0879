/**
 * Loads certificates, pool_hba.conf and passwords. From them it builds `LoginDeps` for client
 * logins and `BackendDeps` for connections to PostgreSQL.
 */
import { randomBytes } from "node:crypto";
import type { HbaRules } from "../../../core/auth/hba_index.ts";
import { ScramKeyCache } from "../../../core/auth/key_cache.ts";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { hasAuthUser } from "../../../core/config/auth_query.ts";
import { expiryWarnings, type Validity } from "../../../core/config/certificate_expiry.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { hasPasswordSource } from "../../../core/config/password_source.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { AuthQuery } from "../../../proxy/auth/auth_query.ts";
import { keyDerivation } from "../../../proxy/auth/key_derivation.ts";
import { PamHelpers } from "../../../proxy/auth/pam/helpers.ts";
import type { LoginDeps } from "../../../proxy/auth/startup.ts";
import type { BackendDeps } from "../../../proxy/server/backend.ts";
import { runsIdentServer } from "../../../proxy/server/own_identity.ts";
import { PasswordSource } from "../../../proxy/server/passwords/source.ts";
import type { Transport } from "../../../proxy/transport/conn.ts";
import { pamHelperProgram } from "../../cli/self.ts";
import { localInterfaces, lookupHost } from "../process/host_lookup.ts";
import { builtInHbaRules, loadHbaBackup, readHbaFile, saveHbaBackup } from "./hba_file.ts";
import { loginChecksOf } from "./login_checks.ts";
import { PasswordFile } from "./pool_passwd.ts";
import type { PreloadedTls } from "./preloaded_tls.ts";
import { type LoadedTls, readTlsFiles } from "./tls_files.ts";
import { TlsWatcher } from "./tls_watcher.ts";

const DAY_MS = 86_400_000;
const defaultSocketDir = "/tmp";

type Tls = Pick<LoadedTls, "frontendTls" | "backendTls" | "tlsProfiles" | "peerTls"> &
  Pick<BackendDeps, "tlsBeforeRenewal">;

export type AuthContextOptions = {
  readonly config: () => Config;
  /** Resolves a path from pgpool.conf. */
  readonly pathOf: (name: string) => string;
  readonly hbaFile: string;
  /** Replaces the contents of `hbaFile`. */
  readonly builtInRules?: () => { readonly hba: string | undefined; readonly ident?: string };
  /** pool_passwd entries from a connection URL. */
  readonly builtInPasswords?: () => string | undefined;
  /** The key of AES entries in pool_passwd; the file may be missing. */
  readonly keyFile: string | undefined;
  readonly preloadedTls?: PreloadedTls | undefined;
  readonly workDir: string;
  readonly processSecret: Uint8Array;
};

export class AuthContext {
  readonly passwords: PasswordFile;
  /** Queries PostgreSQL for passwords that are not in pool_passwd. */
  serverPasswords: AuthQuery | undefined;
  readonly #options: AuthContextOptions;
  readonly #pam = new PamHelpers(pamHelperProgram());
  readonly #scramKeys = new ScramKeyCache({
    blindingKey: randomBytes(32),
    derive: keyDerivation(),
  });
  readonly #lastVerifier = {};
  #passwordSource: PasswordSource | undefined;
  readonly #tlsWatcher: TlsWatcher;
  #tls: LoadedTls | undefined;
  #expiryTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(options: AuthContextOptions) {
    this.#options = options;
    this.#tlsWatcher = new TlsWatcher(options.pathOf);
    this.passwords = new PasswordFile(
      () => options.pathOf(options.config().pool_passwd),
      options.builtInPasswords,
      () => options.config().pgbouncer?.authFile,
    );
  }

  get #config(): Config {
    return this.#options.config();
  }

  /** `refreshLog` receives warnings after later changes to pool_passwd. */
  openPasswords(log: Log, refreshLog = log): void {
    this.passwords.open(log, this.#options.keyFile, refreshLog);
  }

  /** Also clears all caches derived from the old passwords. */
  reloadSecrets(log: Log, refreshLog = log): void {
    this.openPasswords(log, refreshLog);
    this.#scramKeys.clear();
    this.serverPasswords?.invalidate();
  }

  close(): void {
    this.#tlsWatcher.stop();
    clearTimeout(this.#expiryTimer);
    this.#pam.close();
  }

  login(transport: Transport, tls: Tls | undefined, hba: LoginDeps["hba"]): LoginDeps {
    const config = this.#config;
    return {
      tls: tls?.frontendTls,
      hba,
      allowClearText: config.allow_clear_text_frontend_auth,
      hasPasswordSource: hasPasswordSource(config),
      interfaces: localInterfaces(),
      resolve: lookupHost,
      runsIdentServer,
      credentialOf: (user) => this.passwords.credentialOf(user),
      poolKey: () => this.passwords.key,
      passwordProblem: () => this.passwords.problem,
      serverPasswords: this.serverPasswords,
      loginChecks: loginChecksOf(transport, {
        port: config.port,
        ca: tls?.peerTls?.ca,
        pam: this.#pam,
        loginTimeoutMs: config.authentication_timeout * 1000,
      }),
      scramKeys: this.#scramKeys,
      processSecret: this.#options.processSecret,
      lastVerifier: this.#lastVerifier,
    };
  }

  /** @throws ConfigError for invalid TLS settings or files */
  tlsFiles(log: Log): LoadedTls | undefined {
    return this.#useTls(log, this.#readTls(this.#tlsWatcher.watch));
  }

  /** @throws ConfigError if a TLS file or pool_hba.conf is invalid; then neither is applied */
  reloadFiles(log: Log): { tls: LoadedTls | undefined; hba: HbaRules | undefined } {
    const tls = this.#readTls(this.#tlsWatcher.watch);
    const hba = this.hbaRules(log);
    return { tls: this.#useTls(log, tls), hba };
  }

  /** Calls `onRenewal` whenever the files have changed and are valid. */
  watchTlsFiles(log: Log, onRenewal: (tls: LoadedTls) => void): void {
    this.#tlsWatcher.start(log, (pathOf) => {
      const tls = this.#useTls(log, this.#readTls(pathOf));
      if (tls !== undefined) onRenewal(tls);
    });
  }

  /** The certificates in use. */
  get certificates(): readonly Validity[] {
    return this.#tls?.validities ?? [];
  }

  #readTls(pathOf: (name: string) => string): LoadedTls | undefined {
    return readTlsFiles(this.#config, pathOf, this.#tls, this.#options.preloadedTls);
  }

  #useTls(log: Log, tls: LoadedTls | undefined): LoadedTls | undefined {
    writeMessages(log, tls?.messages ?? []);
    this.#tls = tls;
    this.#warnOfExpiry(log);
    return tls;
  }

  /** Warns of certificates that expire soon, now and then once a day. */
  #warnOfExpiry(log: Log): void {
    writeMessages(log, expiryWarnings(this.certificates, Date.now()));
    clearTimeout(this.#expiryTimer);
    this.#expiryTimer = setTimeout(() => this.#warnOfExpiry(log), DAY_MS);
    this.#expiryTimer.unref();
  }

  /** @throws ConfigError if the file is invalid */
  hbaRules(log: Log): HbaRules | undefined {
    const { enable_pool_hba, ssl } = this.#config;
    if (!enable_pool_hba) return undefined;
    const { hba, ident } = this.#options.builtInRules?.() ?? {};
    if (hba !== undefined) return builtInHbaRules(hba, ident);
    const file = readHbaFile(this.#options.hbaFile, {
      tlsEnabled: ssl,
      canLookUpRoles: hasAuthUser(this.#config),
    });
    writeMessages(log, file.messages);
    saveHbaBackup(this.#hbaBackupPath, this.#options.hbaFile, file);
    return file.rules;
  }

  /**
   * Falls back to the last valid rules if the file is invalid. Without a backup, all logins fail.
   */
  hbaRulesAtStart(log: Log): LoginDeps["hba"] {
    try {
      return this.hbaRules(log);
    } catch (error) {
      if (!(error instanceof ConfigError) || this.#config.pgbouncer !== undefined) throw error;
      log.write("WARNING", error.message, { detail: error.detail, hint: error.hint });
      const options = { tlsEnabled: this.#config.ssl };
      const rules = loadHbaBackup(this.#hbaBackupPath, this.#options.hbaFile, options);
      log.write("WARNING", rules === undefined ? loginsBlockedMessage : usingBackupMessage);
      return rules ?? "broken";
    }
  }

  get #hbaBackupPath(): string {
    return `${this.#options.workDir}/pool_hba.accepted`;
  }

  backend(transport: Transport, tls: Tls | undefined, log: Log): BackendDeps {
    this.#passwordSource ??= new PasswordSource(this.#options.config, this.#options.pathOf, log);
    return {
      passwordSource: this.#passwordSource,
      transport,
      tls: tls?.backendTls,
      tlsProfiles: tls?.tlsProfiles,
      peerTls: tls?.peerTls,
      tlsBeforeRenewal: tls?.tlsBeforeRenewal,
      scramKeys: this.#scramKeys,
      defaultSocketDir,
      log,
    };
  }
}

const usingBackupMessage = "the previous pool_hba.conf rules remain in effect";
const loginsBlockedMessage = "all logins are rejected until pool_hba.conf is fixed and reloaded";

export function writeMessages(log: Log, messages: readonly ConfigMessage[]): void {
  for (const { severity, message, ...fields } of messages) log.write(severity, message, fields);
}
