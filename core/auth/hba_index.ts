/** Indexes pool_hba.conf rules so that hba_match.ts checks only the candidates for a login. */

import type { HbaRule } from "./hba.ts";
import { databaseMatcher, type NameMatcher, userMatcher } from "./hba_names.ts";
import type { IdentLine } from "./ident_map.ts";
import { asV4Range, type IpAddress, type IpRange, masked } from "./ip.ts";

type IndexedRule = {
  readonly rule: HbaRule;
  readonly databases: NameMatcher;
  readonly users: NameMatcher;
};

/** Rules that name more users or databases than this are not indexed by name. */
const INDEXED_NAMES_MAX = 16;

export class HbaRules {
  readonly #rules: readonly IndexedRule[];
  /** The lines of pool_ident.conf. */
  readonly identMaps: readonly IdentLine[];
  readonly usesReplicationKeyword: boolean;
  /** Ascending positions of rules, by the user, database or address range that they require. */
  readonly #positions = new Map<string, number[]>();
  readonly #masks = new Map<string, Uint8Array>();

  constructor(rules: readonly HbaRule[], identMaps: readonly IdentLine[] = []) {
    this.identMaps = identMaps;
    this.#rules = rules.map((rule) => ({
      rule,
      databases: databaseMatcher(rule.databases),
      users: userMatcher(rule.users),
    }));
    this.usesReplicationKeyword = this.#rules.some(({ databases }) => databases.replication);
    for (const [position, indexed] of this.#rules.entries()) {
      for (const key of this.#keysOf(indexed)) {
        const positions = this.#positions.get(key);
        if (positions === undefined) this.#positions.set(key, [position]);
        else positions.push(position);
      }
    }
  }

  /** In file order. */
  get rules(): readonly HbaRule[] {
    return this.#rules.map(({ rule }) => rule);
  }

  /** Whether TCP clients are admitted, but only with TLS. */
  get requiresTls(): boolean {
    const tcp = this.rules.filter(({ type, method }) => type !== "local" && method !== "reject");
    return tcp.length > 0 && tcp.every(({ type }) => type === "hostssl");
  }

  /** The rules that may match this client, in file order. */
  candidates(client: {
    readonly user: string;
    readonly database: string;
    readonly address: IpAddress | undefined;
  }): readonly IndexedRule[] {
    const { user, database, address } = client;
    const keys = [WILDCARD_KEY, userKey(user), databaseKey(database)];
    for (const mask of address === undefined ? [] : this.#masks.values()) {
      if (mask.length === address?.length) keys.push(rangeKey({ address, mask }));
    }
    const found = keys.flatMap((key) => this.#positions.get(key) ?? []);
    return found.sort((a, b) => a - b).flatMap((position) => this.#rules[position] ?? []);
  }

  #keysOf({ rule, databases, users }: IndexedRule): readonly string[] {
    if (isShortList(users)) return [...users.names].map(userKey);
    if (isShortList(databases)) return [...databases.names].map(databaseKey);
    if (rule.address?.kind !== "range") return [WILDCARD_KEY];
    const range = asV4Range(rule.address.range);
    this.#masks.set(range.mask.toHex(), range.mask);
    return [rangeKey(range)];
  }
}

const WILDCARD_KEY = "";
const userKey = (name: string): string => `user ${name}`;
const databaseKey = (name: string): string => `database ${name}`;
const rangeKey = (range: IpRange): string => `${range.mask.toHex()} ${masked(range).toHex()}`;

const isShortList = (test: NameMatcher): boolean =>
  !test.all &&
  !test.sameUser &&
  !test.sameRole &&
  !test.replication &&
  test.groups.length === 0 &&
  test.patterns.length === 0 &&
  test.names.size <= INDEXED_NAMES_MAX;
