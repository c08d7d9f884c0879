/** The `RecordStore` of a pgpool without a watchdog. */
import {
  type RecordStore,
  writeConflict,
} from "../../../core/failover/synchronous/record_store.ts";
import type { StatusStore } from "../controller.ts";

/** `hasControl` is false once an upgrade has passed the file to another process. */
export function fileRecordStore(
  file: Pick<StatusStore, "read" | "write"> | undefined,
  hasControl: () => boolean,
): RecordStore {
  let writes = 0;
  return {
    async read() {
      if (file === undefined) throw new Error("work_dir is not set");
      const expected = writes;
      return {
        text: new TextDecoder().decode(file.read()),
        async replace(text) {
          if (writes !== expected || !hasControl()) throw writeConflict();
          writes++;
          file.write(text);
        },
      };
    },
  };
}
