import { text } from 'node:stream/consumers';
import express from 'express';
import { attach } from 'funk-cluster';
import { act, carts } from './carts.mjs';

const app = express();
app.all('/carts/:id/:action', carts.nodeHandler('id', async (cart, request, response) => response.json(await act(cart, request.params.action, await text(request)))));
attach(app.listen(process.env.PORT, '127.0.0.1'), [carts]);
