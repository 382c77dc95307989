// The workflow of run.py, with Restate's SDK.
import { createServer } from 'node:http';
import { createServer as createHttp2Server } from 'node:http2';
import { createEndpointHandler, workflow } from '@restatedev/restate-sdk';

let actions = 0;

function act(number) {
  actions++;
  return number;
}

async function run(context) {
  let sum = 0;
  for (let number = 1; number <= 5; number++) sum += await context.run(`add-${number}`, () => act(number));
  return sum;
}

createHttp2Server(createEndpointHandler({ services: [workflow({ name: 'flows', handlers: { run } })] })).listen(process.env.ENDPOINT_PORT, '127.0.0.1');
createServer((request, response) => response.end(String(actions))).listen(process.env.PORT, '127.0.0.1');
