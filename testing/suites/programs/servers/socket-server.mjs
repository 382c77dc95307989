// Counts the messages of each Socket.IO connection.
import { createServer } from 'node:http';
import { Server } from 'socket.io';

const server = createServer();
new Server(server).on('connection', (socket) => {
  let count = 0;
  socket.on('count', (reply) => reply({ copy: process.env.NAME, count: ++count }));
});
server.listen(process.env.PORT, '127.0.0.1');
