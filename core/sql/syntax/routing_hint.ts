/** The comments that disable load balancing, even with allow_sql_comments on. */

const hint = /\/\*\s*(?:NO LOAD BALANCE|REPLICATION)\s*\*\//i;

/** The hint need not be the first comment, since an ORM may prepend its own. */
export const hasRoutingHint = (sql: string): boolean => hint.test(sql);
