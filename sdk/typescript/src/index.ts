/**
 * Durable state for programs behind `funk proxy --state`.
 *
 * Begin with {@link Kind}, which makes the handlers of routes, and registers those of messages, timers and jobs. A handler gets an
 * {@link Entity} or a {@link Job}. {@link attach} or {@link attachFetch} connects the kinds to your server.
 *
 * @module funk-cluster
 */
export { attach, attachFetch, type FetchApp } from './attach.js';
export type { Posted } from './caller.js';
export { checkCron, type CallOptions } from './calls.js';
export type { Change, ChangePage, Committed } from './changes.js';
export * from './client.js';
export type { DurableLog, DurableMap, Entry, LogReader, MapReader, Range } from './collections.js';
export type { Derive, KindOptions } from './definition.js';
export type { Entity, Repeat, RetryPolicy, Snapshot, UnreadSignal, When } from './entity.js';
export { GiveUp, JobFailed, StepConflict, StepTimeout } from './failures.js';
export { nodeHandler, ownership, withEntity } from './handlers.js';
export type { Job, JobOptions, Race, RaceChild, RaceStep, ResultOptions, StepOptions } from './job.js';
export type { Key } from './keys.js';
export { Kind, type HonoLike, type KeyIn } from './kind.js';
export { Limit, type LimitOptions } from './limits.js';
export { message, type Message, type MessageOptions, type MessageType, type Rejection } from './messages.js';
export { transaction, type TransactionOptions } from './outside.js';
export type { Found, Index, Page, Prefix, Query } from './queries.js';
export type { ChildOptions, RunOptions, StartOptions } from './runs.js';
export { structured } from './structured.js';
export { LogEnded, LogTrimmed, type TailOptions, type WaitOptions } from './tail.js';
export type { Term } from './terms.js';
export type { Versioning } from './versions.js';
