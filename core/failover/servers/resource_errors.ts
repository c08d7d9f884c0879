/**
 * Local errors that prevent connecting to a server: DNS failure, or exhaustion of file descriptors,
 * ports or memory. They never detach a node.
 */

/** Client and log messages by errno code. */
const resourceErrors: { readonly [code: string]: string } = {
  EMFILE: "pgpool has no file descriptors left (see ulimit -n)",
  ENFILE: "this machine has no file descriptors left",
  EADDRNOTAVAIL: "this machine has no local port left for the connection",
  ENOMEM: "this machine has no memory left for the connection",
  ENOBUFS: "this machine has no memory left for the connection",
};

const unresolved = "its host name could not be resolved";

/** Describes a local error. Returns undefined if the error concerns the server. */
export function resourceErrorOf(error: unknown): string | undefined {
  for (let each = error, depth = 0; each instanceof Error && depth < CAUSES_MAX; depth++) {
    const { code, syscall } = each as { readonly code?: unknown; readonly syscall?: unknown };
    if (typeof code === "string") {
      if (syscall === "getaddrinfo" || /^(EAI_|DNS_|ENOTFOUND$)/.test(code)) return unresolved;
      if (Object.hasOwn(resourceErrors, code)) return resourceErrors[code];
    }
    each = each.cause;
  }
  return undefined;
}

export const isDnsFailure = (error: unknown): boolean => resourceErrorOf(error) === unresolved;

/** Guards against cyclic `cause` chains. */
const CAUSES_MAX = 8;
