/** Converts a server's `pg_hba_file_rules`, so that `matchHba` can apply them to pgpool's clients. */
import type { HbaAddress, HbaRule } from "./hba.ts";
import { HbaRules } from "./hba_index.ts";
import type { LocalInterface } from "./hba_match.ts";
import type { HbaMethod } from "./hba_options.ts";
import { isInRange, parseIp, parseIpAsWritten } from "./ip.ts";

export type ServerHbaRow = {
  readonly line_number: number;
  readonly type: string;
  readonly database: readonly string[];
  readonly user_name: readonly string[];
  readonly address: string | null;
  readonly netmask: string | null;
  readonly auth_method: string;
  readonly options: readonly string[] | null;
};

/** Undefined for `hostgssenc`, which needs Kerberos credentials. */
const TYPES: Readonly<Record<string, HbaRule["type"]>> = {
  local: "local",
  host: "host",
  hostssl: "hostssl",
  hostnossl: "hostnossl",
  hostnogssenc: "host",
};

/** The rules of a remote server omit its loopback addresses, which are not those of pgpool's host. */
export function serverHbaRules(rows: readonly ServerHbaRow[], isRemote: boolean): HbaRules {
  const rules = rows.flatMap((row) =>
    isRemote && isLoopback(row.address ?? "") ? [] : (ruleOf(row) ?? []),
  );
  return new HbaRules([...rules, REJECT_REPLICATION]);
}

const tokensOf = (names: readonly string[]) => names.map((text) => ({ text, quoted: false }));

/** Unlike in pool_hba.conf, `all` never matches physical replication. */
const REJECT_REPLICATION: HbaRule = {
  path: "pg_hba.conf",
  line: 0,
  type: "local",
  databases: tokensOf(["replication"]),
  users: tokensOf(["all"]),
  address: undefined,
  method: "reject",
  options: new Map(),
};

function ruleOf(row: ServerHbaRow): HbaRule | undefined {
  const type = TYPES[row.type];
  if (type === undefined) return undefined;
  return {
    path: "pg_hba.conf",
    line: row.line_number,
    type,
    databases: tokensOf(row.database),
    users: tokensOf(row.user_name),
    address: addressOf(row),
    method: methodOf(row),
    options: new Map(),
  };
}

/** Other methods need a credential that pgpool cannot check for the server. */
function methodOf({ auth_method: method, options }: ServerHbaRow): HbaMethod {
  if (method === "peer" || method === "ident") return method;
  const needsCertificate = options?.some((option) => option.startsWith("clientcert="));
  return method === "trust" && !needsCertificate ? "trust" : "reject";
}

function addressOf({ address, netmask }: ServerHbaRow): HbaAddress | undefined {
  if (address === null) return undefined;
  if (address === "all" || address === "samehost" || address === "samenet")
    return { kind: address };
  const [base, mask] = [address, netmask].map((text) => text && parseIpAsWritten(text));
  return base && mask
    ? { kind: "range", range: { address: base, mask } }
    : { kind: "name", name: address };
}

export function isLoopback(host: string): boolean {
  const address = parseIp(host);
  return host === "localhost" || host === "::1" || (address?.length === 4 && address[0] === 127);
}

/** For `samehost` and `samenet`. The netmask is known only if pgpool is in the server's subnet. */
export function remoteInterfaceOf(server: string, own: readonly LocalInterface[]): LocalInterface {
  const serverIp = parseIp(server);
  const shared = own.find((each) => {
    const [address, mask] = [parseIp(each.address), parseIp(each.netmask)];
    return serverIp && address && mask && isInRange(serverIp, { address, mask });
  });
  const hostMask = serverIp?.length === 4 ? "255.255.255.255" : `${"ffff:".repeat(7)}ffff`;
  return { address: server, netmask: shared?.netmask ?? hostMask };
}
