/** What `pgpool move` reads from the two clusters. Table and sequence names are quoted. */

export type TableFacts = {
  readonly name: string;
  /** An extension's configuration table without user rows. `CREATE EXTENSION` restores it. */
  readonly isExtensionDefault: boolean;
  /** An extension's configuration table without any rows. */
  readonly isEmptyExtensionTable: boolean;
  readonly isUnlogged: boolean;
  /** The type, NOT NULL and GENERATED of each column, by unquoted name. */
  readonly columns: Readonly<Record<string, string>>;
  /** Changes when the table is replaced, or a column is added, altered or dropped. */
  readonly version: string;
  /** The tables that it is a partition of, or inherits from. */
  readonly parents: string;
  readonly identity: "default" | "nothing" | "full" | "index";
  /** The replica identity index, or else the primary key. An invalid index counts as missing. */
  readonly key: "usable" | "deferrable" | "missing";
  readonly hasGeneratedKey: boolean;
  readonly hasGeneratedColumn: boolean;
  /** Only determined for `REPLICA IDENTITY FULL` without a usable key. */
  readonly lacksEquality: boolean;
  /** A row-level trigger that also fires for replicated changes. */
  readonly replicaTrigger: string | undefined;
  readonly isPublished: boolean;
  readonly subscription: "none" | "copying" | "ready";
};

/** One fact about a role or an object, such as the privileges of a role on a table. */
export type Property = {
  /** Such as `table public.orders` or `role app`. */
  readonly object: string;
  readonly name: string;
  readonly value: string;
  /** A digest is never printed, an expression is deparsed SQL, and a role is the name of an owner. */
  readonly kind: "plain" | "digest" | "expression" | "role";
  /** The roles that it refers to. It is compared only if both clusters have them. */
  readonly roles: readonly string[];
};

export type DatabaseState = {
  /** The schema or the publication `pgpool_move` exists. */
  readonly isPrepared: boolean;
  readonly isFenced: boolean;
  /** The subscription in this database. */
  readonly subscription: "none" | "disabled" | "enabled";
};

/** What a subscriber stores about its subscription. */
export type SubscriptionRecord = {
  /** The roles and objects that existed on only one cluster when this database subscribed. */
  readonly unshared: readonly string[] | undefined;
  /** By table, the result of `versionsOf` when it was last copied or compared. */
  readonly verified: Readonly<Record<string, string>>;
};

export interface DatabaseFacts extends DatabaseState, SubscriptionRecord {
  readonly tables: readonly TableFacts[];
  /** The OID of the publication in this database, or an empty string. */
  readonly publicationOid: string;
  /** The OID that the other cluster's publication had when this database subscribed to it. */
  readonly subscribedOid: string;
  /** Descriptions of the other schema objects, such as `view public.v`. */
  readonly objects: readonly string[];
  readonly properties: readonly Property[];
  readonly extensions: readonly string[];
  readonly hasLargeObjects: boolean;
  readonly otherSubscriptions: readonly string[];
}

export type DatabasePair = {
  readonly name: string;
  readonly source: DatabaseFacts;
  /** Undefined if the database does not exist there. */
  readonly target: DatabaseFacts | undefined;
  /** Tables of the target that have rows, among `tablesToBeEmpty`. */
  readonly populated: readonly string[];
};

/** A limit of the server, and how much of it is not used by others than the move. */
export type Capacity = { readonly parameter: string; readonly free: number };

export type ClusterFacts = {
  readonly serverId: string;
  readonly major: number;
  readonly inRecovery: boolean;
  readonly walLevel: string;
  readonly synchronousStandbyNames: string;
  /** The number of connected standbys that can confirm a commit. */
  readonly synchronousStandbys: number;
  readonly roles: readonly string[];
  /** The user of the URL. */
  readonly operator: string;
  readonly bootstrapSuperuser: string;
  /** Those of the roles. */
  readonly properties: readonly Property[];
  readonly availableExtensions: readonly string[];
  /** A publisher needs one of each per database. */
  readonly publisherCapacity: readonly Capacity[];
  readonly subscriberCapacity: readonly Capacity[];
};

export type MoveFacts = {
  readonly source: ClusterFacts;
  readonly target: ClusterFacts;
  readonly databases: readonly DatabasePair[];
  /** The databases that only the target has. Read only until a copy has fenced it. */
  readonly targetOnly: readonly { readonly name: string; readonly target: DatabaseFacts }[];
  /** The objects of `--ignore-definition`. */
  readonly ignoredDefinitions: readonly string[];
};
