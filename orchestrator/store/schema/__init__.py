"""What is stored where: keys, the encoding of records, and the rules for admitting them."""
