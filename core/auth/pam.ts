/** Request and response types for `pam` rules in pool_hba.conf. */

/** The default service of a rule: /etc/pam.d/pgpool. */
export const defaultPamService = "pgpool";

export type PamRequest = {
  readonly service: string;
  readonly user: string;
  /** In Base64, because a password may contain any bytes. */
  readonly password: string;
  /** The client's address or host name; undefined on a Unix socket. */
  readonly host: string | undefined;
};

export type PamResponse =
  | { readonly ok: true }
  | {
      readonly ok: false;
      readonly reason: string;
      /** The failure delay requested by PAM. */
      readonly delayMs: number;
    };
