"""`python -m datavector` is the command `datavector`."""

from datavector.utils.child_python import ignore_working_directory

if __name__ == "__main__":
    ignore_working_directory()

    from datavector.commands.main import main

    main()
