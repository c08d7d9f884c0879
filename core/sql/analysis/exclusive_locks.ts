/**
 * Detects statements that may take an ACCESS EXCLUSIVE lock, the only lock that standbys replay. A
 * standby read in the same transaction would block forever.
 */
import { wordSet } from "../syntax/code_tokens.ts";
import {
  anyField,
  childNode,
  doBlockCode,
  flagField,
  type TaggedNode,
} from "../syntax/parse_tree.ts";

const ACCESS_EXCLUSIVE = 8;

const lockingTag = /^(?:Alter|Drop|Rename|Truncate|Cluster|Reindex|Refresh|Rule|CreatePolicy)/;

/** The first words of such statements in code. */
export const lockingCommands = wordSet("lock truncate alter drop create cluster reindex refresh");
/** A DO block may be in any language, so any such word counts. */
const lockingCode = new RegExp(String.raw`\b(?:${[...lockingCommands].join("|")}|execute)\b`, "i");

export function locksExclusively({ tag, node }: TaggedNode): boolean {
  switch (tag) {
    case "LockStmt":
      return anyField(node, "mode") === ACCESS_EXCLUSIVE;
    case "CreateStmt":
    case "CreateForeignTableStmt":
      return anyField(childNode(node, "base") ?? node, "partbound") !== undefined;
    case "ViewStmt":
      return flagField(node, "replace");
    case "DoStmt":
      return doBlockCode(node).some((code) => lockingCode.test(code));
    default:
      return lockingTag.test(tag);
  }
}
