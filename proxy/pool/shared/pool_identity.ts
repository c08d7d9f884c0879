/** The role and database that a pool's clients have logged in to. */
import {
  conflictsWithPrimary,
  type LoginIdentity,
  type ReplacedObject,
  replacedObject,
} from "../../server/login_identity.ts";

type Verdict =
  | { readonly kind: "same" }
  /** The new connection must not be used. */
  | { readonly kind: "conflict" }
  /** The pool's clients and other connections are outdated. */
  | { readonly kind: "replaced"; readonly object: ReplacedObject };

export class PoolIdentity {
  #current: LoginIdentity | undefined;
  #since = Number.NEGATIVE_INFINITY;

  get roleOid(): number | undefined {
    return this.#current && Number(this.#current.role);
  }

  /** Records a new connection. `since` is its login start, as logins can finish out of order. */
  observe(
    identity: LoginIdentity,
    { since, isPrimary }: { readonly since: number; readonly isPrimary: boolean },
  ): Verdict {
    if (!isPrimary)
      return { kind: conflictsWithPrimary(identity, this.#current) ? "conflict" : "same" };
    const object = replacedObject(this.#current, identity);
    if (since < this.#since) return { kind: object === undefined ? "same" : "conflict" };
    this.#current = identity;
    this.#since = since;
    return object === undefined ? { kind: "same" } : { kind: "replaced", object };
  }
}
