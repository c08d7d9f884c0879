/** Follows a server through the messages that it was sent: which one it answers next, and which ones never. */
import type { DueResponse, NodeLink } from "../due_response.ts";

/** The answer that this node is giving. A Sync that COPY has ignored is skipped, as it is never answered. */
export function headOf(link: NodeLink): DueResponse | undefined {
  let due = link.queue.peek();
  while (due?.isRead === "no") {
    link.queue.shift();
    due.left--;
    due = link.queue.peek();
  }
  return due;
}

export function noteAnswered(link: NodeLink, due: DueResponse): void {
  link.queue.shift();
  due.left--;
  headOf(link); // removes ignored messages now, as no further answer may come
}

/** After an error PostgreSQL reads and discards messages until Sync (manual: "Extended Query"). */
export function skipToSync(link: NodeLink): void {
  const failing = link.queue.peek();
  for (let due = headOf(link); due && due.kind !== "Sync"; due = headOf(link)) {
    if (due.main === link) due.outcome = due === failing ? "failed" : "skipped";
    noteAnswered(link, due);
  }
}

/** A COPY has begun to read, and ignores the Syncs among its data. The messages of a later COPY are not meant. */
export function ignoreSyncs(link: NodeLink): void {
  for (let i = 1; ; i++) {
    const sync = link.queue.at(i);
    if (sync === undefined || sync.isRead === "yes") return;
    sync.isRead = "no";
  }
}
