export type { Posted } from './caller.js';
export * from './client.js';
export type { DurableLog, DurableMap, Entry, LogReader, MapReader, Range } from './collections.js';
export type { Entity, Snapshot, When } from './entity.js';
export { nodeHandler, ownership, transaction, withEntity } from './handlers.js';
