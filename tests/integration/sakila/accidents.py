"""Twenty mistakes, each of which is one transaction."""

from typing import NamedTuple

from tests.integration.sakila.database import RENUMBERED


class Accident(NamedTuple):
    """A mistaken transaction: the tables that it changes, its statements, and DDL that follows.

    `{old}` stands for the first table's first 300 rows, as a job has exported them beforehand.
    """

    tables: str
    statements: str
    ddl: str = ""


ACCIDENTS = {
    "all customers deactivated": Accident("customer", "UPDATE customer SET active = 0"),
    "one e-mail address for a store": Accident(
        "customer", "UPDATE customer SET email = 'a@example.org' WHERE store_id = 1"
    ),
    "names exchanged": Accident(
        "customer", "UPDATE customer SET first_name = last_name, last_name = first_name"
    ),
    "phone numbers overwritten": Accident("address", "UPDATE address SET phone = 'unknown'"),
    "prices doubled": Accident("film", "UPDATE film SET rental_rate = 2 * rental_rate"),
    "copies moved to one store": Accident(
        "inventory", "UPDATE inventory SET store_id = 2 WHERE film_id < 100"
    ),
    "rentals reopened": Accident(
        "rental", "UPDATE rental SET return_date = NULL WHERE rental_id < 400"
    ),
    "customers merged": Accident(
        "rental payment",
        "UPDATE rental SET customer_id = 1 WHERE customer_id < 6;"
        "UPDATE payment SET customer_id = 1 WHERE customer_id < 6",
    ),
    "payments deleted": Accident("payment", "DELETE FROM payment WHERE payment_id < 300"),
    "rentals deleted, with SET NULL": Accident(
        "rental payment", "DELETE FROM rental WHERE rental_id < 200"
    ),
    "customers erased": Accident(
        "customer rental payment",
        "DELETE FROM payment WHERE customer_id < 6; DELETE FROM rental WHERE customer_id < 6;"
        "DELETE FROM customer WHERE customer_id < 6",
    ),
    "payments imported twice": Accident(
        "payment",
        "INSERT INTO payment SELECT payment_id + 50000, customer_id, staff_id, rental_id, amount,"
        " payment_date, NOW() FROM {old}",
    ),
    "actors renumbered, with a cascade": Accident(
        "actor film_actor",
        f"UPDATE actor SET actor_id = actor_id + {RENUMBERED} WHERE actor_id < 12",
    ),
    "addresses reloaded from a bad file": Accident(
        "address",
        "SET foreign_key_checks = 0; DELETE FROM address WHERE address_id <= 300;"
        "INSERT INTO address SELECT address_id, address, 'x', district, city_id, NULL, phone,"
        " NOW() FROM {old} WHERE address_id > 3;"
        "INSERT INTO address VALUES (900, '1 New Road', NULL, '', 1, NULL, '', NOW());"
        "SET foreign_key_checks = 1",
    ),
    "payments reloaded with new keys": Accident(
        "payment",
        "DELETE FROM payment WHERE payment_id <= 300;"
        f"INSERT INTO payment SELECT payment_id + {RENUMBERED}, customer_id, 1, rental_id, amount,"
        " payment_date, NOW() FROM {old} WHERE payment_id > 3",
    ),
    "upsert shifted by one key": Accident(
        "film",
        "INSERT INTO film (film_id, title, language_id, length, replacement_cost)"
        " SELECT IF(film_id = 300, 2000, film_id + 1), 'NEW', 1, length, replacement_cost"
        " FROM {old} ON DUPLICATE KEY UPDATE length = VALUES(length),"
        " replacement_cost = VALUES(replacement_cost)",
    ),
    "REPLACE without a column": Accident(
        "payment",
        "REPLACE INTO payment SELECT payment_id, customer_id, staff_id, NULL, amount,"
        " payment_date, NOW() FROM {old}",
    ),
    "synchronized with a wrong source": Accident(
        "rental payment",
        "DELETE FROM rental WHERE rental_id = 500;"
        "UPDATE rental SET staff_id = 3 - staff_id WHERE rental_id < 300;"
        "INSERT INTO rental VALUES (50000, NOW(), 1, 1, NULL, 1, NOW())",
    ),
    "another column widened since": Accident(
        "film",
        "UPDATE film SET rental_duration = 1 WHERE film_id < 200",
        "ALTER TABLE film MODIFY rental_rate DECIMAL(6, 2) NOT NULL DEFAULT 4.99",
    ),
    "the damaged column widened since": Accident(
        "film",
        "UPDATE film SET replacement_cost = 0 WHERE film_id < 200",
        "ALTER TABLE film MODIFY replacement_cost DECIMAL(8, 2) NOT NULL DEFAULT 19.99",
    ),
}
