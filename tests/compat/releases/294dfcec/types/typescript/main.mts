// Reads and assigns the public types that 0.1.2 added or changed. It is compiled, and never run.
//
// Each declaration is the release's own. A class is reduced to the members that the release added.

import * as kv from "kv-client";

interface ActiveTransaction extends kv.Transaction {
    add(key: kv.Data, delta: number | bigint, options?: Omit<kv.Add, "add" | "delta">): void;
    require(condition: kv.Condition | kv.JsonCondition): void;
}
(today: kv.ActiveTransaction): ActiveTransaction => today;
(released: ActiveTransaction): kv.ActiveTransaction => released;

interface Batch<Write extends kv.Operation | kv.Add> {
    readonly conditions?: readonly kv.Condition[] | undefined;
    readonly operations: readonly Write[];
}
(today: kv.Batch<kv.Operation>): Batch<kv.Operation> => today;
(released: Batch<kv.Operation>): kv.Batch<kv.Operation> => released;

interface CountOptions extends kv.Bounds, kv.ReadOptions {
    readonly pattern?: kv.Data | undefined;
    readonly userKeysOnly?: boolean | undefined;
}
(today: kv.CountOptions): CountOptions => today;
(released: CountOptions): kv.CountOptions => released;
(today: kv.CountOptions, field: keyof CountOptions) => today[field];

interface Delivery {
    readonly attempt: number;
}
(today: kv.Delivery): Delivery => today;
(stub: Delivery): Pick<kv.Delivery, keyof Delivery> => stub;

interface JsonBatch {
    readonly conditions?: readonly (kv.Condition | kv.JsonCondition)[] | undefined;
    readonly operations: readonly (kv.Operation | kv.Add)[];
}
(today: kv.JsonBatch): JsonBatch => today;
(released: JsonBatch): kv.JsonBatch => released;
(today: kv.JsonBatch, field: keyof JsonBatch) => today[field];

interface JsonCondition {
    readonly key: kv.Data;
    readonly version: string;
}
(today: kv.JsonCondition): JsonCondition => today;
(released: JsonCondition): kv.JsonCondition => released;
(today: kv.JsonCondition, field: keyof JsonCondition) => today[field];

type KeyPart = string | number | bigint | Date | { readonly epochNanoseconds: bigint };
(today: kv.KeyPart): KeyPart => today;
(released: KeyPart): kv.KeyPart => released;
kv.key satisfies (...parts: readonly KeyPart[]) => string;
kv.keyPrefix satisfies (...parts: readonly KeyPart[]) => string;
kv.splitKey satisfies (joined: kv.Data) => string[];

interface Keyspace {
    scanPage(options?: kv.ScanPageOptions): Promise<kv.ScanPage>;
}
(today: kv.Keyspace): Keyspace => today;
(stub: Keyspace): Pick<kv.Keyspace, keyof Keyspace> => stub;

interface ScanPage {
    readonly entries: kv.Entry[];
    readonly cursor: string | undefined;
}
(today: kv.ScanPage): ScanPage => today;
(released: ScanPage): kv.ScanPage => released;
(today: kv.ScanPage, field: keyof ScanPage) => today[field];

interface ScanPageOptions extends Omit<kv.ScanOptions, "limit" | "pageSize"> {
    readonly limit?: number | undefined;
    readonly cursor?: string | null | undefined;
}
(today: kv.ScanPageOptions): ScanPageOptions => today;
(released: ScanPageOptions): kv.ScanPageOptions => released;
(today: kv.ScanPageOptions, field: keyof ScanPageOptions) => today[field];

interface Transaction {
    get(key: kv.Data): Promise<kv.Entry | undefined>;
    scan(options?: kv.TransactionScanOptions): Promise<kv.Entry[]>;
    put(key: kv.Data, value: kv.Data, options?: kv.TransactionPutOptions): void;
    delete(key: kv.Data): void;
}
(today: kv.Transaction): Transaction => today;
(released: Transaction): kv.Transaction => released;

interface TransactionPutOptions extends kv.Lifetime {
    readonly keepTtl?: boolean | undefined;
}
(today: kv.TransactionPutOptions): TransactionPutOptions => today;
(released: TransactionPutOptions): kv.TransactionPutOptions => released;
(today: kv.TransactionPutOptions, field: keyof TransactionPutOptions) => today[field];

interface TransactionScanOptions extends kv.Bounds {
    readonly limit?: number | undefined;
    readonly reverse?: boolean | undefined;
}
(today: kv.TransactionScanOptions): TransactionScanOptions => today;
(released: TransactionScanOptions): kv.TransactionScanOptions => released;
(today: kv.TransactionScanOptions, field: keyof TransactionScanOptions) => today[field];

// These methods take wider types where they are called than where they are implemented.
declare function work(transaction: kv.ActiveTransaction): Promise<string>;
(today: kv.Keyspace): Promise<string> => today.transaction(work);
(today: kv.Keyspace): Promise<kv.Committed<string>> => today.transactionWithVersion(work);
(today: kv.Delivery): Promise<string> => today.transaction(work);
(today: kv.Keyspace, writes: kv.JsonBatch): Promise<kv.BatchResult> => today.batch(writes);
(today: kv.Delivery, writes: kv.JsonBatch): Promise<kv.BatchResult> => today.acknowledge(writes);
(today: kv.Keyspace, condition: kv.JsonCondition): Promise<kv.CompareAndSetResult> => today.compareAndSet(condition, "1");
