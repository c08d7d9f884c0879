/** The blocked statements, and the dialogs that block and unblock one. */

import type { Blocks, StatementRow } from "../schema.ts";
import { confirmAction, fetchBlocks } from "./actions.ts";
import { byId, h, replaceContent } from "./dom.ts";
import { poll } from "./poll.ts";
import { type Column, table } from "./widgets.ts";

type Block = Blocks["blocks"][number];
export type BlockDialog = (
  statement: Pick<StatementRow, "query_id" | "query">,
  onDone?: () => void,
) => void;

const PERIOD_MS = 2000;
const durations = [
  ["10 minutes", "10min"],
  ["1 hour", "1h"],
  ["1 day", "1d"],
  ["Until unblocked", ""],
] as const;

/** Returns the function that opens the dialog to block a statement. */
export function watchBlocks(): BlockDialog {
  let latest: readonly Block[] = [];
  const refresh = poll(PERIOD_MS, fetchBlocks, ({ blocks }) => {
    latest = blocks;
    byId("blocks-section").hidden = blocks.length === 0;
    replaceContent(byId("blocks"), table(columnsOf(refresh), blocks));
  });
  return (statement, onDone) => {
    const current = latest.find(({ query_id }) => query_id === statement.query_id);
    confirmBlock(statement, current, () => {
      refresh();
      onDone?.();
    });
  };
}

const formatTime = (ms: number): string => new Date(ms).toLocaleString();

const durationOf = ({ expires_at }: Block): string =>
  expires_at === null ? "without a time limit" : `until ${formatTime(expires_at)}`;

const columnsOf = (refresh: () => void): readonly Column<Block>[] => [
  { title: "Statement", kind: "sql", cell: ({ query }) => h("code", {}, query ?? "(unknown)") },
  { title: "ID", kind: "wide", cell: ({ query_id }) => query_id },
  { title: "Since", kind: "wide", cell: ({ blocked_at }) => formatTime(blocked_at) },
  {
    title: "Expires",
    kind: "wide",
    cell: ({ expires_at }) => (expires_at === null ? "never" : formatTime(expires_at)),
  },
  {
    title: "Action",
    kind: "action",
    cell: (block) => {
      const click = () => confirmUnblock(block, refresh);
      return h("button", { type: "button", "data-key": block.query_id, click }, "Unblock…");
    },
  },
];

function confirmBlock(
  { query_id, query }: Parameters<BlockDialog>[0],
  current: Block | undefined,
  onDone: () => void,
): void {
  const options = durations.map(([label, value]) => h("option", { value }, label));
  const select = h("select", {}, ...options);
  if (current?.expires_at === null) select.value = "";
  const shorten = h("input", { type: "checkbox" });
  confirmAction(
    {
      title: "Block this statement?",
      text: "It fails with an error for all users and databases. Running calls continue.",
      fields: [
        h("p", {}, h("code", {}, query)),
        h("p", {}, h("label", {}, "Duration ", select)),
        ...(current ? [h("p", {}, h("label", {}, shorten, " Shorten the current block"))] : []),
      ],
      ...(current && { warning: `It is already blocked ${durationOf(current)}.` }),
      verb: "Block",
      action: "block_statement",
      get input() {
        return { query_id, duration: select.value || undefined, shorten: shorten.checked };
      },
    },
    onDone,
  );
}

function confirmUnblock({ query_id }: Block, onDone: () => void): void {
  confirmAction(
    {
      title: `Unblock statement ${query_id}?`,
      text: "Clients can run it again.",
      verb: "Unblock",
      action: "unblock_statement",
      input: { query_id },
    },
    onDone,
  );
}
