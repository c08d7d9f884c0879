/**
 * Parses pool_hba.conf. Any error rejects the whole file, and all errors are reported together.
 * Matching is in hba_match.ts.
 */

import { searchPattern } from "../base/posix_regex.ts";
import { isSameRole } from "./hba_names.ts";
import {
  certificateProblem,
  type HbaMethod,
  type HbaOptions,
  hbaMethods,
  hbaOptionProblem,
  isHbaOption,
  ldapProblem,
  ldapUrlProblem,
  readHbaOption,
} from "./hba_options.ts";
import {
  type HbaField,
  type HbaLine,
  type HbaMessage,
  type HbaToken,
  hbaContext,
  type ListFiles,
  type ReadFile,
  tokenizeHba,
} from "./hba_tokens.ts";
import { type IpRange, maskOfBits, parseIpAsWritten } from "./ip.ts";

type HbaConnectionType = "local" | "host" | "hostssl" | "hostnossl";

export type HbaAddress =
  | { readonly kind: "all" }
  | { readonly kind: "samehost" }
  | { readonly kind: "samenet" }
  | { readonly kind: "range"; readonly range: IpRange }
  /** A host name, or a domain suffix with a leading dot. */
  | { readonly kind: "name"; readonly name: string };

export type HbaRule = {
  /** The file and line for log messages. The file may be an included one. */
  readonly path: string;
  readonly line: number;
  readonly type: HbaConnectionType;
  readonly databases: readonly HbaToken[];
  readonly users: readonly HbaToken[];
  /** Undefined for `local`. */
  readonly address: HbaAddress | undefined;
  readonly method: HbaMethod;
  readonly options: HbaOptions;
};

export type HbaFile =
  /** The file is valid, and `messages` are warnings. */
  | {
      readonly ok: true;
      readonly rules: readonly HbaRule[];
      readonly messages: readonly HbaMessage[];
    }
  | { readonly ok: false; readonly messages: readonly HbaMessage[] };

export type HbaSource = {
  readonly path: string;
  readonly readFile: ReadFile;
  /** Lists the directory that `include_dir` names. */
  readonly listFiles?: ListFiles;
};

/** Features that rules may need. */
export type HbaCapabilities = {
  /** The `ssl` parameter. If it is off, `hostssl` rules get a warning. */
  readonly tlsEnabled: boolean;
  /** False without `auth_user`. */
  readonly canLookUpRoles?: boolean | undefined;
  /** Called for `pam` rules. Returns the reason if PAM is unavailable. */
  readonly pamProblem?: (() => string | undefined) | undefined;
};

/**
 * Reads `text`, which is the content of the file at `path`. `readFile` and `listFiles` are called for
 * included files.
 */
export function parseHba(text: string, options: HbaSource & HbaCapabilities): HbaFile {
  const { path } = options;
  const messages: HbaMessage[] = [];
  const lines = tokenizeHba(text, { ...options, messages, depth: 0 });
  const rules: HbaRule[] = [];
  for (const line of lines) {
    const record = new RecordReader(line, messages);
    const rule = record.read(options);
    if (rule !== undefined) rules.push(rule);
  }
  if (lines.length === 0 && !messages.some((message) => message.fatal)) {
    const message = `configuration file "${path}" contains no entries`;
    messages.push({ message, context: "", fatal: true });
  }
  return messages.some((message) => message.fatal)
    ? { ok: false, messages: messages.map(withoutPassword) }
    : { ok: true, rules, messages: messages.map(withoutPassword) };
}

/** An error message may quote a misplaced option. */
const withoutPassword = (entry: HbaMessage): HbaMessage => ({
  ...entry,
  message: entry.message.replace(/(ldapbindpasswd=).*/s, '$1…"'),
});

/** Parses one record's fields from left to right, stopping at the first error. */
class RecordReader {
  readonly #line: HbaLine;
  readonly #messages: HbaMessage[];
  readonly #context: string;
  #at = 0;

  constructor(line: HbaLine, messages: HbaMessage[]) {
    this.#line = line;
    this.#messages = messages;
    this.#context = hbaContext(line.path, line.number);
  }

  read({ tlsEnabled, canLookUpRoles, pamProblem }: HbaCapabilities): HbaRule | undefined {
    const type = this.#readType(tlsEnabled);
    const databases = type && this.#field("end-of-line before database specification");
    const users = databases && this.#field("end-of-line before role specification");
    if (type === undefined || databases === undefined || users === undefined) return undefined;
    if (canLookUpRoles === false) this.#warnGroups(databases, users);
    const invalid = [...databases, ...users].find(isInvalidPattern);
    if (invalid !== undefined) return this.#fail(`invalid regular expression "${invalid.text}"`);
    const address = type === "local" ? undefined : this.#readAddress();
    if (type !== "local" && address === undefined) return undefined;
    const written = this.#readMethod();
    // On a Unix socket PostgreSQL uses `peer` in place of `ident`.
    const method = written === "ident" && type === "local" ? "peer" : written;
    const options = method && this.#readOptions(method);
    if (method === undefined || options === undefined) return undefined;
    if (method === "peer" && type !== "local") {
      return this.#fail("peer authentication is only supported on local sockets");
    }
    const noPam = method === "pam" ? pamProblem?.() : undefined;
    if (noPam !== undefined) return this.#fail(`authentication method "pam": ${noPam}`);
    const problem = certificateProblem(options, { type, method });
    if (problem !== undefined) return this.#fail(problem);
    const { path, number } = this.#line;
    return { path, line: number, type, databases, users, address, method, options };
  }

  #readType(tlsEnabled: boolean): HbaConnectionType | undefined {
    const token = this.#single("", "multiple values specified for connection type");
    switch (token?.text) {
      case "local":
      case "host":
      case "hostnossl":
        return token.text;
      case "hostnogssenc":
        return "host"; // pgpool has no GSSAPI encryption
      case "hostssl":
        if (!tlsEnabled) {
          this.#warn(
            "hostssl record cannot match because SSL is disabled",
            "Set ssl = on in pgpool.conf.",
          );
        }
        return token.text;
      case undefined:
        return undefined;
      default:
        return this.#fail(`invalid connection type "${token?.text}"`);
    }
  }

  #warnGroups(databases: HbaField, users: HbaField): void {
    const groups = [
      ...databases.filter(({ text }) => isSameRole(text)),
      ...users.filter(({ text }) => text.startsWith("+")),
    ];
    for (const { text, quoted } of groups) {
      if (quoted) continue;
      const hint = "Set auth_user. Until then, clients that might match this line are rejected.";
      this.#warn(`cannot look up the members of "${text}"`, hint);
    }
  }

  #readAddress(): HbaAddress | undefined {
    const token = this.#single(
      "end-of-line before IP address specification",
      "multiple values specified for host address",
    );
    if (token === undefined) return undefined;
    if (!token.quoted) {
      const { text } = token;
      if (text === "all" || text === "samehost" || text === "samenet") return { kind: text };
    }
    const [host = "", bits] = splitOnce(token.text, "/");
    const address = parseIpAsWritten(host);
    if (address === undefined) {
      if (bits === undefined) return this.#readHostName(host);
      return this.#fail(`specifying both host name and CIDR mask is invalid: "${token.text}"`);
    }
    if (bits === undefined) return this.#readMask(address);
    const mask = /^\+?[0-9]+$/.test(bits) ? maskOfBits(Number(bits), address.length) : undefined;
    if (mask === undefined) return this.#fail(`invalid CIDR mask in address "${token.text}"`);
    this.#warnShortNetwork(host, Number(bits), address);
    return { kind: "range", range: { address, mask } };
  }

  #readHostName(name: string): HbaAddress {
    if (name.includes("*")) {
      const hint = 'Write "all" for every address, or a range such as 10.0.0.0/8.';
      this.#warn(`address "${name}" is treated as a host name and matches no client`, hint);
    }
    return { kind: "name", name };
  }

  /** Like PostgreSQL, pgpool reads `127/8` as 0.0.0.127/8. Its author probably means 127.0.0.0/8. */
  #warnShortNetwork(host: string, bits: number, address: Uint8Array): void {
    if (bits === 0 || bits === 32 || address.length !== 4 || host.split(".").length === 4) return;
    const intended = [...host.split("."), "0", "0", "0"].slice(0, 4).join(".");
    this.#warn(
      `address "${host}/${bits}" means ${address.join(".")}/${bits}`,
      `For the network that begins with ${host} write ${intended}/${bits}.`,
    );
  }

  #readMask(address: Uint8Array): HbaAddress | undefined {
    const token = this.#single(
      "end-of-line before netmask specification",
      "multiple values specified for netmask",
      "Specify an address range in CIDR notation, or provide a separate netmask.",
    );
    if (token === undefined) return undefined;
    const mask = parseIpAsWritten(token.text);
    if (mask === undefined) {
      return this.#fail(`invalid IP mask "${token.text}": Name or service not known`);
    }
    if (mask.length !== address.length) return this.#fail("IP address and mask do not match");
    return { kind: "range", range: { address, mask } };
  }

  #readMethod(): HbaMethod | undefined {
    const token = this.#single(
      "end-of-line before authentication method",
      "multiple values specified for authentication type",
      "Specify exactly one authentication type per line.",
    );
    if (token === undefined) return undefined;
    const method = hbaMethods.find((name) => name === token.text);
    const hint = token.text === "oauth" ? OAUTH_HINT : undefined;
    return method ?? this.#fail(`invalid authentication method "${token.text}"`, hint);
  }

  #readOptions(method: HbaMethod): HbaOptions | undefined {
    const options = new Map<string, string>();
    for (const token of this.#line.fields.slice(this.#at).flat()) {
      const option = readHbaOption(token.text);
      if (options.has("ldapbindpasswd") && !isHbaOption(option?.name)) {
        // Do not quote the token: it may be the rest of a password that contains a space.
        return this.#fail("invalid authentication option after ldapbindpasswd", QUOTE_HINT);
      }
      if (option === undefined) {
        return this.#fail(`authentication option not in name=value format: ${token.text}`);
      }
      const problem = hbaOptionProblem(option, method);
      if (problem?.fatal === true) return this.#fail(problem.message);
      if (problem !== undefined) this.#warn(problem.message);
      options.set(option.name, option.value);
    }
    if (method !== "ldap") return options;
    const unusable = ldapUrlProblem(options);
    if (unusable !== undefined) {
      this.#warn(unusable, "Clients that match this line are rejected.");
      return options;
    }
    const missing = ldapProblem(options);
    return missing === undefined ? options : this.#fail(missing);
  }

  #field(whenMissing: string): HbaField | undefined {
    const field = this.#line.fields[this.#at++];
    return field ?? this.#fail(whenMissing);
  }

  #single(whenMissing: string, whenSeveral: string, hint?: string): HbaToken | undefined {
    const field = this.#line.fields[this.#at++];
    if (field === undefined) return this.#fail(whenMissing, hint);
    return field.length === 1 ? field[0] : this.#fail(whenSeveral, hint);
  }

  #fail(message: string, hint?: string): undefined {
    this.#messages.push({ message, hint, context: this.#context, fatal: true });
  }

  #warn(message: string, hint?: string): void {
    this.#messages.push({ message, hint, context: this.#context, fatal: false });
  }
}

const QUOTE_HINT = "Double-quote a password that contains spaces, commas or #.";
const OAUTH_HINT =
  'Use "trust" here with a single server, so that PostgreSQL requests and validates the token.';

/**
 * `/pattern` is an unanchored regular expression. It may be quoted, since it may contain commas.
 */
const isInvalidPattern = ({ text }: HbaToken): boolean =>
  text.startsWith("/") && searchPattern(text.slice(1)) === undefined;

function splitOnce(text: string, separator: string): [string, string | undefined] {
  const at = text.indexOf(separator);
  return at < 0 ? [text, undefined] : [text.slice(0, at), text.slice(at + 1)];
}
