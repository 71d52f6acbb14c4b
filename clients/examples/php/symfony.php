<?php

// Loads symfony/lock from Debian's php-symfony-lock package, for the tests. Applications use
// Composer's autoloader instead.

require_once 'Symfony/Component/Lock/autoload.php';
