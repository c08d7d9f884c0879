/**
 * Edits shared by queries that differ only in constants. Computed once from the parse tree and
 * applied by token index.
 */

import type { TokenizedSql } from "../syntax/tokens.ts";
import type { Rewriting } from "./rewrite.ts";

/** The beginning or the end of a token, which is given by its index. */
type Edge = { readonly token: number; readonly end: boolean };

export class RewritingPattern {
  readonly tokenCount: number;
  readonly #rewriting: Rewriting | undefined;
  /** The range of each edit. */
  readonly #edges: readonly { readonly from: Edge; readonly to: Edge }[];

  /** `rewriting` belongs to `text`; undefined when nothing is changed. */
  constructor(text: TokenizedSql, rewriting: Rewriting | undefined) {
    this.tokenCount = text.tokens.length;
    this.#rewriting = rewriting;
    this.#edges = (rewriting?.edits ?? []).map(({ from, to }) => {
      const first = startEdge(text, from);
      return { from: first, to: from === to ? first : endEdge(text, to) };
    });
  }

  get editCount(): number {
    return this.#edges.length;
  }

  /** The edits for another text with the same number and kinds of tokens. */
  appliedTo(text: TokenizedSql): Rewriting | undefined {
    const rewriting = this.#rewriting;
    if (rewriting === undefined) return undefined;
    const positionOf = ({ token, end }: Edge) => (end ? text.toOf(token) : text.fromOf(token));
    const edits = rewriting.edits.map(({ pieces }, i) => {
      const { from, to } = this.#edges[i] as { from: Edge; to: Edge };
      return { from: positionOf(from), to: positionOf(to), pieces };
    });
    return { ...rewriting, edits };
  }
}

/** Between two adjacent tokens this is the second one. */
function startEdge(text: TokenizedSql, at: number): Edge {
  const token = text.tokenAt(at);
  return token === undefined ? endEdge(text, at) : { token, end: false };
}

function endEdge(text: TokenizedSql, at: number): Edge {
  const token = text.tokensBefore(at) - 1;
  return text.tokens[token]?.to === at
    ? { token, end: true }
    : { token: text.tokens.length, end: false };
}
