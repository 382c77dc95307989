import { attachFetch } from 'funk-cluster';
import { carts } from '../../carts.mjs';

export const POST = attachFetch([carts]);
