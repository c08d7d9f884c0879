/**
 * Reserves statement names on nodes that lack the statement itself, so that they reject a duplicate
 * and accept a DEALLOCATE.
 */

import { bindOf, closeOf, INTERNAL_NAME, parseOf } from "../../../protocol/internal_messages.ts";
import { type NodeLink, noLinks } from "../../../protocol/pending_response.ts";
import { type Sender, sendClose, sendInternal } from "../queue/internal_sends.ts";

const empty: readonly never[] = [];

export class ReservedNames {
  readonly #session: Sender;
  #reserved: readonly { readonly name: string; readonly link: NodeLink }[] = empty;

  constructor(session: Sender) {
    this.#session = session;
  }

  /** The nodes where this name may be reserved. */
  linksOf(name: string): readonly NodeLink[] {
    if (this.#reserved.length === 0) return noLinks;
    return this.#reserved.filter((each) => each.name === name).map(({ link }) => link);
  }

  /**
   * Prepares an empty statement, so that DEALLOCATE, PREPARE or a Parse finds this name. A change of
   * search_path cannot make it invalid.
   */
  reserve(link: NodeLink, name: string): void {
    if (!this.free(link, name)) this.#reserved = [...this.#reserved, { name, link }];
    sendInternal(this.#session, link, parseOf(name, ""));
  }

  /**
   * Binds an empty portal, so that the client's next Bind of this name fails on the node. That error ends the
   * portal with its transaction.
   */
  reservePortal(link: NodeLink, portal: string): void {
    const close = closeOf(INTERNAL_NAME);
    const messages = [close, parseOf(INTERNAL_NAME, ""), bindOf(portal, INTERNAL_NAME), close];
    sendInternal(this.#session, link, Buffer.concat(messages), { visibility: "errors" });
  }

  /**
   * Call before preparing this name on the node. Returns whether it was reserved. The entry stays
   * until release, since the server may skip the Close.
   */
  free(link: NodeLink, name: string): boolean {
    const isReserved = this.linksOf(name).includes(link);
    if (isReserved) sendClose(this.#session, link, name);
    return isReserved;
  }

  /** The node has run a DEALLOCATE of this name, so nothing is left to remove there. */
  deallocated(link: NodeLink, name: string): void {
    if (this.#reserved.length === 0) return;
    this.#reserved = this.#reserved.filter((each) => each.link !== link || each.name !== name);
  }

  /** Called on connection release. Returns whether it has reserved names. */
  release(link: NodeLink): boolean {
    const { length } = this.#reserved;
    if (length > 0) this.#reserved = this.#reserved.filter((each) => each.link !== link);
    return this.#reserved.length < length;
  }
}
