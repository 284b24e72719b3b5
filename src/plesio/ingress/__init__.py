"""Turns the messages of a RabbitMQ queue into tasks. `plesio rabbitmq` runs it as a client of the pool."""
