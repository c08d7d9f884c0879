/**
 * An insertion-ordered set for high churn, such as clients.
 *
 * A Set would retain deleted members. When JavaScriptCore rehashes a Set or Map, the old table
 * keeps its members and points to the new one. Once one table reaches the old generation, all later
 * ones survive until a full GC: hundreds of megabytes at a few thousand logins per second.
 */

export interface Member {
  /** Private to the one `ChangingSet` that contains this member. */
  indexInSet: number;
}

export class ChangingSet<T extends Member> implements Iterable<T> {
  /** Deleted entries are undefined. */
  readonly #members: (T | undefined)[] = [];
  size = 0;

  has(member: T): boolean {
    return member.indexInSet >= 0 && this.#members[member.indexInSet] === member;
  }

  add(member: T): void {
    if (this.has(member)) return;
    if (this.#members.length > 2 * this.size + GAPS_MIN) this.#compact();
    member.indexInSet = this.#members.push(member) - 1;
    this.size++;
  }

  /** Returns whether it was a member. */
  delete(member: T): boolean {
    if (!this.has(member)) return false;
    this.#members[member.indexInSet] = undefined;
    this.size--;
    return true;
  }

  /** Iterates over a snapshot, skipping members deleted meanwhile. */
  *[Symbol.iterator](): Iterator<T> {
    for (const member of this.#members.slice()) {
      if (member !== undefined && this.has(member)) yield member;
    }
  }

  /** Like the iterator, without an allocation per member. */
  each(work: (member: T) => void): void {
    for (const member of this.#members.slice()) {
      if (member !== undefined && this.has(member)) work(member);
    }
  }

  #compact(): void {
    const members = this.#members;
    let count = 0;
    for (const member of members) {
      if (member === undefined) continue;
      member.indexInSet = count;
      members[count++] = member;
    }
    members.length = count;
  }
}

/** Fewer gaps are not worth compacting. */
const GAPS_MIN = 64;
