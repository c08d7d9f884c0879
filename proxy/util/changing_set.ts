/**
 * A set whose members come and go all the time, such as the clients. It keeps the order in which they came.
 *
 * A Set would keep its former members in memory. After some deletions JavaScriptCore gives a Set or Map a new
 * table, and the former table keeps its members and refers to the new one. Once one of these tables is in the old
 * generation, all later tables and their members survive until the next full collection. With some thousand
 * log-ins a second that is hundreds of megabytes.
 */

export interface Member {
  /** Its place in the one `ChangingSet` of which it is a member. Only that set uses it. */
  indexInSet: number;
}

export class ChangingSet<T extends Member> implements Iterable<T> {
  /** Those that have left are undefined. */
  readonly #members: (T | undefined)[] = [];
  size = 0;

  has(member: T): boolean {
    return member.indexInSet >= 0 && this.#members[member.indexInSet] === member;
  }

  add(member: T): void {
    if (this.has(member)) return;
    if (this.#members.length > 2 * this.size + GAPS_MIN) this.#closeGaps();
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

  /** Yields those that are members now, apart from those that leave before their turn. */
  *[Symbol.iterator](): Iterator<T> {
    for (const member of this.#members.slice()) {
      if (member !== undefined && this.has(member)) yield member;
    }
  }

  /** Visits the same members as the iterator, which allocates an object for each. */
  each(work: (member: T) => void): void {
    for (const member of this.#members.slice()) {
      if (member !== undefined && this.has(member)) work(member);
    }
  }

  #closeGaps(): void {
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

/** Fewer gaps than this are not worth closing. */
const GAPS_MIN = 64;
